"""The units for systemd as `make install-systemd` installs them, with their commands and files of settings."""

import re
import shlex
import shutil
import signal
import socket

import pytest

from harness import PATIENCE, ROOT
from harness.processes import succeeds

NODE, BACKUP = "dqlite.service", "dqlite-backup@.service"
MOUNT = "dqlite-mount.service"
STATUS = "dqlite-status.service"


class Machine:
    """Installs the files below a directory, and starts services as systemd would, without their sandbox."""

    def __init__(self, run, stage, root):
        self.run, self.root, self.settings = run, root, root / "etc/default"
        self.units = root / "lib/systemd/system"
        self.install = ["make", "-s", "install-systemd", f"PREFIX={root}", f"SYSCONFDIR={root}/etc"]
        run(*self.install, f"BINDIR={stage.program.parent}")

    def edit(self, name, **values):
        """Sets variables that the file of settings has, also those that are comments."""
        text = (self.settings / name).read_text()
        for variable, value in values.items():
            text, count = re.subn(f"(?m)^#?{variable}=.*", f"{variable}={value}", text)
            assert count == 1, variable
        (self.settings / name).write_text(text)

    def start(self, unit, instance="", enter=(), **environment):
        text = (self.units / unit).read_text().replace("%i", instance)
        # Move the unit's own directories below the root. Paths that `make install-systemd` filled in must
        # stay as they are, and they start with /var too if the checkout is there.
        text = re.sub(r"=(/var/(?:lib|cache)/dqlite(?:-backup)?)(?=\s)", rf"={self.root}\1", text)
        entries = re.findall(r"(?m)^(\w+)=(.*)", text)
        for key, value in entries:
            if key == "Environment":
                environment |= dict(word.split("=") for word in value.split())
            elif key == "EnvironmentFile":
                file = self.root / value.lstrip("-")
                if file.exists() or not value.startswith("-"):
                    environment |= dict(re.findall(r"(?m)^(\w+)=(.*)", file.read_text()))
            elif parent := {"StateDirectory": "var/lib", "CacheDirectory": "var/cache"}.get(key):
                (self.root / parent / value).mkdir(parents=True, exist_ok=True)

        def command(key):
            words = shlex.split(dict(entries)[key].lstrip("-").replace("$$", "$"))
            return [re.sub(r"\$\{(\w+)\}", lambda name: environment[name[1]], word) for word in words]

        if "ExecStartPre" in dict(entries):
            self.run.start(*enter, *command("ExecStartPre"), env=environment).wait()
        with open(self.root / f"node-{instance}.log", "a") as log:
            streams = {"stdout": log, "stderr": log}
            return self.run.start(*enter, *command("ExecStart"), env=environment, cwd=self.root, **streams)

    def start_ready(self, unit, enter=()):
        """Starts a unit, and waits until it has told systemd that it is ready."""
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
            manager.bind(f"\0{self.root}")
            manager.settimeout(60 * PATIENCE)
            process = self.start(unit, enter=enter, NOTIFY_SOCKET=f"@{self.root}")
            while manager.recv(4096) != b"READY=1":
                pass
        return process


@pytest.fixture
def machine(run, stage, work):
    return Machine(run, stage, work)


def test_systemd_accepts_the_files(machine, run):
    if not shutil.which("systemd-analyze"):
        pytest.skip("systemd is not installed (make deps)")
    units = [machine.units / NODE, machine.units / BACKUP.replace("@", "@app"), machine.units / MOUNT]
    units += [
        machine.units / STATUS,
        machine.units / "dqlite-status.timer",
        machine.units / "dqlite-mount@app.service",
    ]
    # It only warns of keys and values that it does not know.
    assert "dqlite" not in run("systemd-analyze", "verify", "--man=no", *units)
    users = machine.root / "lib/sysusers.d/dqlite.conf"
    assert "Creating user 'dqlite'" in run("systemd-sysusers", "--dry-run", f"--root={machine.root}", users)


def test_the_settings_name_options_and_survive_an_installation(machine, run, stage):
    for command in "serve", "backup", "mount", "status":
        name = "dqlite" if command == "serve" else f"dqlite-{command}"
        options = run(stage.program, command, "--help")
        for variable in re.findall(r"DQLITE_(\w+)", (machine.settings / name).read_text()):
            assert re.search(rf"--{variable.lower().replace('_', '-')}\s", options), variable
    (edit,) = re.findall(
        r"(?m)^sudo (sed .*) /etc/default/dqlite$", (ROOT / "docs/guide/deploy-by-hand.md").read_text()
    )
    run(*shlex.split(edit), machine.settings / "dqlite")
    run(*machine.install)
    assert "\nDQLITE_CLUSTER=10.0.0.1:9001," in (machine.settings / "dqlite").read_text()


def test_a_node_and_its_backups_run_with_tls(machine, run, stage, work, free_address):
    from cluster import wait_for

    address, dqlite = free_address(), stage.program
    run(dqlite, "certificate", "cluster", cwd=work)
    run(dqlite, "certificate", "client", "backup", cwd=work)
    tls = {"DQLITE_CERT": "cluster.crt", "DQLITE_KEY": "cluster.key"}
    machine.edit("dqlite", DQLITE_CLUSTER=address, DQLITE_ALLOW="app=read-write,backup=dump", **tls)
    machine.edit("dqlite-backup", DQLITE_SERVERS=address, DQLITE_CERT="backup.crt", DQLITE_KEY="backup.key")
    (machine.settings / "dqlite-backup@all").write_text("BACKUP_DATABASE=--all\n")

    def sql(text):
        return run(dqlite, "-s", address, "my-app", text, env=tls, cwd=work)

    node = machine.start_ready(NODE)
    sql("CREATE TABLE t AS SELECT 1 AS a")
    backups = [machine.start(BACKUP, instance) for instance in ("my-app", "all")]
    places = [work / "var/lib/dqlite-backup" / name for name in ("my-app", "all/my-app")]
    wait_for("the first copies", lambda: all(succeeds(dqlite, "backup", "verify", place) for place in places))
    machine.edit("dqlite-status", DQLITE_SERVERS=address, DQLITE_PROMETHEUS="dqlite.prom", **tls)
    assert machine.start(STATUS, DQLITE_WAIT=60 * PATIENCE).wait() == 0
    assert 'dqlite_check_backup_recent{database="my-app"} 1' in (work / "dqlite.prom").read_text()
    sql("UPDATE t SET a = 2")
    for backup, place in zip(backups, places):
        backup.terminate()
        # For systemd, this is a clean stop too.
        assert backup.wait() == -signal.SIGTERM
        run(dqlite, "restore", "--from-backup", place, "--at=now", "--yes", "--to-file", work / "copy.db")
        assert run("sqlite3", work / "copy.db", "SELECT a FROM t") == "2\n"
    node.terminate()
    assert node.wait() == 0 and (work / "var/lib/dqlite/info.yaml").exists()
    machine.start_ready(NODE)
    assert sql("SELECT a FROM t") == "2\n"


@pytest.mark.long
def test_the_mount_is_ready_for_its_programs_also_after_a_crash(machine, mount_host, serve, work):
    cluster = serve(1)
    settings = {"DQLITE_OWNER": "0:0", "DQLITE_MODE": "660", "DQLITE_PARAMETER": "cache_size=1MiB"}
    machine.edit("dqlite-mount", DQLITE_SERVERS=cluster.servers, MOUNT_DIR=work / "mnt/dqlite", **settings)
    database = work / "mnt/dqlite/db/app"
    mount = machine.start_ready(MOUNT, mount_host.enter)
    mount_host.output("sqlite3", database, "CREATE TABLE t AS SELECT 1 AS a")
    mount.kill()
    mount.wait()
    mount = machine.start_ready(MOUNT, mount_host.enter)
    assert mount_host.output("sqlite3", database, "SELECT a FROM t") == "1"
    assert mount_host.output("stat", "-L", "-c", "%a", database) == "660"
    mount.terminate()
    assert mount.wait() == 0
    machine.edit("dqlite-mount", DQLITE_MODE="wrong")
    status = machine.start(MOUNT, enter=mount_host.enter).wait()
    assert f"RestartPreventExitStatus={status}\n" in (machine.units / MOUNT).read_text()


def test_a_wrong_setting_ends_with_the_code_that_prevents_a_restart(machine):
    machine.edit("dqlite", DQLITE_CLUSTER="no port")
    assert f"RestartPreventExitStatus={machine.start(NODE).wait()}\n" in (machine.units / NODE).read_text()
