"""The Debian packages and their units under systemd, with a program that writes all the time."""

import re

import pytest

from harness.guest import ADMIN, NODES, OPENER, Ledger

pytestmark = pytest.mark.campaign

WRITER = """
[Service]
Environment=GITEA__database__PATH=/mnt/dqlite/db/gitea
ExecStart=python3 /share/writer.py
User=writer
StateDirectory=writer
WorkingDirectory=/var/lib/writer
Restart=on-failure
RestartSec=5
[Install]
WantedBy=multi-user.target
"""
STOPPED_PROGRAM = (
    "sqlite3 /mnt/dqlite/db/gitea '.timeout 300000' 'BEGIN IMMEDIATE' '.shell kill -STOP $$PPID'"
)


def bind_writer(guest):
    """Gives the writer the lines that the installed unit of the mount recommends."""
    advice = re.findall(r"(?m)^#     (.*)", guest("cat /usr/lib/systemd/system/dqlite-mount.service"))
    guest.write("/etc/systemd/system/writer.service", "\n".join([*advice, WRITER]))
    guest("systemctl reenable writer")


def deploy(guest, packages):
    guest(f"sh /share/install.sh {packages}")
    assert guest.attempt("pgrep -x dqlite").returncode == 1, "the package has started something"
    guest("sh /share/configure.sh; useradd --uid 1000 writer")
    guest(f"systemctl enable --now {' '.join(NODES)}")
    guest.wait_for_cluster()
    bind_writer(guest)
    guest("systemctl start writer")
    ledger = Ledger(guest, "/var/lib/writer/ledger", f"dqlite {ADMIN} gitea")
    ledger.expect_pause(f"installation of the {packages} packages")
    return ledger


def worker(guest):
    return guest(f"pgrep -P {guest.main_process('dqlite-mount')}")


def reload_by(guest, script):
    count = "journalctl -u dqlite-mount | grep -c 'dqlite: reloaded' || true"
    before = guest(count)
    guest(script)
    guest.wait_for("the reload", lambda: guest(count) != before)
    guest.wait_until(f"test /proc/$(pgrep -P {guest.main_process('dqlite-mount')})/exe -ef /usr/bin/dqlite")


def kill_main_process(guest, unit):
    killed = guest.main_process(unit)
    assert killed != "0"
    guest(f"kill -KILL {killed}")
    guest.wait_for(f"a new {unit}", lambda: guest.main_process(unit) not in (killed, "0"))
    guest.wait_until(f"systemctl is-active {unit}")


def test_upgrades_under_load(boot):
    guest = boot(has_old=True)
    ledger = deploy(guest, "old")

    writer = guest.main_process("writer")
    reload_by(guest, "sh /share/install.sh new")
    ledger.expect_pause("upgrade")
    for node in NODES:
        guest(f"systemctl restart {node}")
        guest.wait_for_cluster()
        ledger.expect_one_error_at_most(f"restart of {node}")
    guest("systemctl restart dqlite-mount")
    ledger.expect_pause("restart of the mount")

    # The settings of the package have no transaction timeout.
    guest(f"systemd-run --unit=stopped {STOPPED_PROGRAM}")
    guest.wait_until("pgrep --runstates T -x sqlite3")
    ledger.expect_pause("a program that stays stopped with the write lock")
    guest("systemctl kill --signal=KILL stopped")
    assert guest.main_process("writer") == writer
    ledger.verify()

    guest("dpkg --purge dqlite-tools; test -e /var/lib/dqlite/info.yaml; test -f /mnt/dqlite/db")
    assert guest.main_process("dqlite") == "0"
    guest.wait_until("! grep -s . /sys/fs/cgroup/system.slice/dqlite-mount.service/cgroup.procs")


def test_restarts_kills_and_reboots(boot):
    guest = boot()
    ledger = deploy(guest, "new")
    guest("systemctl enable --now dqlite-backup@gitea")
    writer = guest.main_process("writer")

    for _ in range(3):
        reload_by(guest, "systemctl reload dqlite-mount")
        ledger.expect_pause("reload")
        guest("systemctl restart dqlite-mount")
        ledger.expect_pause("restart")
        guest(f"kill -KILL {worker(guest)}")
        ledger.expect_pause("kill of the worker")
        kill_main_process(guest, "dqlite-mount")
        ledger.expect_pause("kill of the supervisor")
    guest("systemctl stop dqlite-mount; test -f /mnt/dqlite/db; systemctl start dqlite-mount")
    assert set(ledger.errors_after("stop and start")) <= {OPENER}
    for unit in [*NODES, "dqlite-backup@gitea"]:
        kill_main_process(guest, unit)
        guest.wait_for_cluster()
        ledger.expect_pause(f"kill of {unit}")
    assert guest.main_process("writer") == writer
    kill_main_process(guest, "writer")
    ledger.expect_pause("kill of the program")
    ledger.verify()

    guest.reboot()
    ledger.expect_pause("reboot")
    guest.cut_power()
    guest.boot()
    ledger.expect_pause("power cut")
    ledger.verify()

    guest("systemctl kill --signal=KILL dqlite-mount")
    guest.wait_until("dqlite mount --check /mnt/dqlite")
    guest("systemctl restart writer")
    ledger.errors_after("kill of supervisor and worker, and a restart of the program")
    ledger.verify(has_lost_mount=True)

    guest("systemctl stop writer; systemctl stop dqlite-backup@gitea")
    guest("dqlite restore --from-backup /var/lib/dqlite-backup/gitea --at=now --yes --to-file /tmp/copy.db")
    Ledger(guest, ledger.path, "sqlite3 /tmp/copy.db").verify(has_lost_mount=True)
