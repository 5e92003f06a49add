"""The program of `dqlite run --lock` really ends, and supervisors see it as without a lock."""

import os
import signal
import socket
import struct
import subprocess
import sys
from pathlib import Path

import pytest

from cluster import PATIENCE_S, wait_for
from harness.processes import descendants
from instances import LOCK_LOST, command_line, send
from logs import whole_lines

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can play two users")


@pytest.fixture
def cluster(serve):
    cluster = serve(1)
    cluster.exec("CREATE TABLE t (a)", "app")
    return cluster


@pytest.fixture
def locked(stage, cluster):
    return [stage.program, "run", "-s", cluster.servers, "--lock", "app", "--lock-timeout", "10m", "--"]


@pytest.fixture
def start(run, work):
    """Returns the process and a function that waits for a text in its output, and returns all of that."""

    def call(name, *command, **options):
        log = work / f"{name}.log"
        with open(log, "w") as file:
            process = run.start(*command, stdout=file, stderr=file, **options)

        def output(text):
            wait_for(f"{text!r} in {log}", lambda: text in whole_lines(log))
            return whole_lines(log)

        return process, output

    return call


# Real-time signals are queued, so no second one merges with the first.
COUNTING = """
import os, signal, sys
if sys.argv[1] == "leaves":
    os.setsid()
wanted = {signal.SIGRTMIN, signal.SIGRTMIN + 1, signal.SIGRTMIN + 2}
signal.pthread_sigmask(signal.SIG_BLOCK, wanted)
print("ready", flush=True)
while True:
    print("got", signal.sigwait(wanted) - signal.SIGRTMIN, flush=True)
"""


@pytest.mark.parametrize("whom", ["group", "leaves", "all"])
def test_a_signal_to_many_processes_arrives_once(locked, start, whom):
    older = descendants()
    process, output = start("program", *locked, sys.executable, "-c", COUNTING, whom)
    output("ready")
    # A signal that has passed shows that all processes are in their places.
    process.send_signal(signal.SIGRTMIN + 1)
    output("got 1")
    family = descendants() - older - {process.pid}
    send([*family, process.pid] if whom == "all" else [-process.pid], signal.SIGRTMIN)
    process.send_signal(signal.SIGRTMIN + 2)
    assert output("got 2").count("got 0") == 1
    process.send_signal(signal.SIGRTMIN)
    wait_for("the same signal, to the one process", lambda: output("").count("got 0") == 2)


SERVICE = """
import os, signal, socket, sys
assert os.environ["LISTEN_PID"] == os.environ["WATCHDOG_PID"] == str(os.getpid())
assert os.environ["SYSTEMD_EXEC_PID"] == "1" and os.readlink("/proc/self/fd/3") == "/dev/zero"
manager = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
manager.connect(os.environ["NOTIFY_SOCKET"].replace("@", "\\0"))
socket.send_fds(manager, [b"FDSTORE=1"], [3])
manager.send(f"MAINPID={os.getpid()}\\nREADY=1\\nSTATUS=Serving".encode())
signal.pause()
"""


def test_systemd_is_notified_for_the_program_and_a_waiter_by_its_main_process(locked, start, work):
    unit = ["sh", "-c", 'export LISTEN_PID=$$ WATCHDOG_PID=$$; exec "$@" 3< /dev/zero', "sh", *locked]

    def start_unit(name, address, **env):
        manager = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        manager.bind(address.replace("@", "\0"))
        manager.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        manager.settimeout(PATIENCE_S)
        env |= {"NOTIFY_SOCKET": address, "SYSTEMD_EXEC_PID": 1}
        process, _ = start(name, *unit, sys.executable, "-c", SERVICE, env=env)

        def notifications_until(last):
            """Returns the messages up to this one, each with its number of descriptors."""
            received = []
            while not received or received[-1][0] != last:
                text, control, _, _ = manager.recvmsg(4096, 4096)
                control = {kind: data for _, kind, data in control}
                assert struct.unpack("3i", control[socket.SCM_CREDENTIALS])[0] == process.pid
                received.append((text.decode(), len(control.get(socket.SCM_RIGHTS, b"")) // 4))
            return received

        return process, notifications_until

    serving = [("STATUS=Running the program", 0), ("FDSTORE=1", 1), ("READY=1\nSTATUS=Serving", 0)]
    holder, notifications_until = start_unit("holder", str(work / "notify"))
    assert notifications_until(serving[-1][0]) == serving
    _, notifications_until = start_unit("waiter", f"@{work}", WATCHDOG_USEC=400_000)
    notifications_until("READY=1\nSTATUS=Waiting for the lock")
    for _ in range(3):
        notifications_until("WATCHDOG=1")
    holder.terminate()
    notifications = notifications_until(serving[-1][0])
    assert [each for each in notifications if each[0] != "WATCHDOG=1"] == serving


FAMILY = """
import os, signal, socket
manager = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
manager.connect(os.environ["NOTIFY_SOCKET"].replace("@", "\\0"))
if os.fork() == 0:
    manager.send(f"MAINPID={os.getpid()}\\nSTOPPING=1".encode())
    manager.send(b"WATCHDOG=1")
    os._exit(0)
os.wait()
reading, writing = os.pipe()
if successor := os.fork():
    manager.send(f"MAINPID={successor}\\nREADY=1".encode())
    os.write(writing, b"x")
else:
    os.read(reading, 1)
    manager.send(b"STATUS=Successor")
signal.pause()
"""


def test_systemd_is_notified_for_children_by_another_process_than_the_main_one(locked, start, work):
    senders = {}
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(f"\0{work}")
        manager.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        manager.settimeout(PATIENCE_S)
        process, _ = start("unit", *locked, sys.executable, "-c", FAMILY, env={"NOTIFY_SOCKET": f"@{work}"})
        assert manager.recv(4096) == b"STATUS=Running the program"
        for _ in range(4):
            text, control, _, _ = manager.recvmsg(4096, 4096)
            senders[text.decode()] = struct.unpack("3i", control[0][2])[0]
    is_main = {text: sender == process.pid for text, sender in senders.items()}
    assert is_main == {"STOPPING=1": False, "WATCHDOG=1": False, "READY=1": True, "STATUS=Successor": True}
    # systemd finds the unit of a sender through its process, which must therefore still exist.
    assert command_line(senders["STOPPING=1"])
    process.kill()
    wait_for("the end of the helper", lambda: not command_line(senders["STOPPING=1"]))


# A file capability has these effects: no dumps, and no signal at the death of the parent.
HIDING = """
import ctypes, os, signal
PR_SET_PDEATHSIG, PR_SET_DUMPABLE = 1, 4
for option in PR_SET_PDEATHSIG, PR_SET_DUMPABLE:
    ctypes.CDLL(None).prctl(option, 0, 0, 0, 0)
if child := os.fork():
    print(os.getpid(), child, "hidden", flush=True)
signal.pause()
"""


@needs_root
@pytest.mark.parametrize("accident", ["replaced", "killed"])
def test_a_program_that_proc_hides_is_killed(cluster, locked, start, accident):
    hiding = 'mount -t proc -o hidepid=2,gid=64001 proc /proc && exec setpriv --bounding-set=-sys_ptrace "$@"'
    process, output = start(
        "program", "unshare", "-m", "sh", "-c", hiding, "sh", *locked, sys.executable, "-c", HIDING
    )
    pids = output("hidden").split()[:2]
    if accident == "killed":
        process.kill()
        wait_for("the end of the program", lambda: not any(map(command_line, pids)))
    else:
        cluster.exec("DELETE FROM holder", "app.lock_7f3a9c1e")
        assert process.wait(PATIENCE_S) == LOCK_LOST
        assert not any(map(command_line, pids))


@needs_root
def test_a_kill_that_fails_is_not_claimed(cluster, locked, start):
    program = "import os, signal; os.setuid(64001); print(os.getpid(), 'runs', flush=True); signal.pause()"
    process, output = start("program", "setpriv", "--bounding-set=-kill", *locked, sys.executable, "-c", program)
    pid = output("runs").split()[0]
    cluster.exec("DELETE FROM holder", "app.lock_7f3a9c1e")
    assert process.wait(PATIENCE_S) == LOCK_LOST
    assert "killed the program" not in output(f"the program still runs, end it now: the process {pid} ")
    assert Path(f"/proc/{pid}").exists()


def test_a_command_that_only_asks_a_daemon_is_refused(locked, run, work):
    for name in "docker", "systemd-run":
        (work / name).symlink_to("/bin/true")
    for command, is_refused in [
        ([work / "docker", "run", "shop"], True),
        (["sh", "-c", "exec systemd-run --wait shop"], True),
        (["systemd-run", "--scope", "shop"], False),
        (["true", "--group", "docker"], False),
    ]:
        variables = os.environ | {"PATH": f"{work}:{os.environ['PATH']}"}
        done = subprocess.run([*locked, *command], env=variables, capture_output=True, text=True, check=False)
        assert (done.returncode, "inside the container or unit" in done.stderr) == (is_refused, is_refused), command
