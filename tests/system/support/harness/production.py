"""An operator's workstation and the machines that it manages with the role in packaging/ansible."""

import json
import re
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from cluster import wait_for
from harness import ROOT
from harness.containers import Container, Hub
from harness.manual import blocks
from harness.processes import Runner

PAGE = "docs/guide/deploy.md"
PLAYBOOK = blocks("Make a change", PAGE)["sh"].strip()
NEW_CLUSTER = blocks("Run the playbook", PAGE)["sh"].removeprefix(PLAYBOOK).strip()
RECOVERY = (
    (ROOT / "docs/guide/restore.md").read_text().partition("\n## Recover from the loss of all nodes\n")[2]
)
(RESTORE,) = re.findall(r"dqlite restore --all .*", RECOVERY.partition("\n## ")[0])
RECOVER = " ".join(re.findall(r"`(-e dqlite_new_cluster[^`]*)`", RECOVERY)[0].split())
# The last part of each address.
NUMBERS = {
    "db1": 1,
    "db2": 2,
    "db3": 3,
    "db4": 4,
    "web1": 11,
    "web2": 12,
    "web3": 13,
    "stage1": 21,
    "desk": 100,
}
FILE = "/srv/shop/db.sqlite3"
APPLICATION = "dqlite-app-shop"
OLD_UNIT = """
[Service]
User=www-data
WorkingDirectory=/srv/shop
ExecStart=python3 /share/shop.py old
Restart=always
[Install]
WantedBy=multi-user.target
"""


def changes(output: str) -> int:
    """Returns the number of changes on all machines that a run of Ansible reports."""
    return sum(map(int, re.findall(r" changed=(\d+)", output.partition("PLAY RECAP")[2])))


class Site:
    """`share` has shop.py, and the packages in the folder "first". `hosts` and `settings` make the inventory."""

    def __init__(self, run: Runner, work: Path, image: Path, share: Path) -> None:
        self.run = run
        self.hub = Hub(run)
        self.create = lambda name: Container(self.hub, work, image, share, name, f"192.0.2.{NUMBERS[name]}")
        self.machines: dict[str, Container] = {}
        self.hosts: dict[str, dict] = {}
        self.shop = {
            "name": "shop",
            "machines": [],
            "user": "www-data",
            "directory": "/srv/shop",
            "file": FILE,
            "processes": ["python3 /share/shop.py web", "python3 /share/shop.py 'worker'"],
        }
        self.settings = {
            "ansible_user": "admin",
            "dqlite_packages": "/share/first",
            "dqlite_backup": {"machine": "db3", "place": "/var/lib/dqlite-backup/all"},
            "dqlite_applications": [self.shop],
        }
        self.desk = self.machines["desk"] = self.create("desk")
        self.desk.boot()
        self.desk("useradd -m admin; echo 'admin ALL=(ALL) NOPASSWD: ALL' > /etc/sudoers.d/admin")
        self.operator("mkdir .ssh; ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519")
        self.desk.write(
            ".ssh/config", "StrictHostKeyChecking no\nLogLevel ERROR\nConnectTimeout 5\n", "admin"
        )
        # By default, Ansible spends much processor time on polling for the results of its tasks.
        self.configure("[defaults]\ninternal_poll_interval = 0.02")
        self.desk.write(".password", "secret", "admin")
        self.configure("vault_password_file = ~/.password")

    def configure(self, line: str) -> None:
        """Adds a line to the operator's ansible.cfg."""
        self.operator(f"echo '{line}' >> .ansible.cfg")

    def __getitem__(self, name: str) -> Container:
        return self.machines[name]

    def add(self, name: str, **variables: object) -> Container:
        """Boots a newly installed machine, and puts it into the inventory."""
        machine = self.machines[name] = self.machines.get(name) or self.create(name)
        machine.boot()
        machine("useradd -m -p '*' admin; echo 'admin ALL=(ALL) NOPASSWD: ALL' > /etc/sudoers.d/admin")
        machine.write(".ssh/authorized_keys", self.operator("cat .ssh/id_ed25519.pub"), "admin")
        machine("install -d -o www-data /srv/shop")
        self.hosts[name] = {"ansible_host": machine.address, **variables}
        return machine

    def start_old_application(self, name: str) -> None:
        """Lets the application run on a plain SQLite file."""
        self[name](f"runuser -u www-data -- sqlite3 {FILE} 'CREATE TABLE orders (token)'")
        self[name].write("/etc/systemd/system/shop.service", OLD_UNIT)
        self[name]("systemctl enable --now shop")

    def operator(self, script: str) -> str:
        return self.desk(script, "admin")

    def encrypt(self, text: str) -> dict[str, str]:
        """Returns the value for an inventory that has the text in Ansible Vault."""
        self.desk.write("text", text, "admin")
        return {"__ansible_vault": self.operator("ansible-vault encrypt --output=- text 2> /dev/null")}

    def write_inventory(self) -> None:
        inventory = {"dqlite": {"hosts": self.hosts, "vars": self.settings}}
        self.desk.write("production.yml", json.dumps(inventory, indent=1), "admin")
        # A connection that SSH has kept to a machine without power would hang.
        self.desk.attempt("pkill -x ssh; rm -rf .ansible/cp", "admin")

    def attempt(self, options: str = "") -> subprocess.CompletedProcess:
        self.write_inventory()
        begun = time.monotonic()
        done = self.desk.attempt(f"{PLAYBOOK} {options}", "admin")
        print(
            f"{time.monotonic() - begun:4.0f} s, exit code {done.returncode}, {changes(done.stdout)} changes",
            flush=True,
        )
        return done

    def play(self, options: str = "") -> str:
        """Runs the playbook, which must succeed."""
        done = self.attempt(options)
        assert done.returncode == 0, done.stdout[-4000:]
        return done.stdout

    def refusal(self, reason: str, options: str = "") -> str:
        """Runs the playbook, which must fail for this reason."""
        done = self.attempt(options)
        assert done.returncode != 0 and reason in done.stdout, done.stdout[-4000:]
        return done.stdout

    def interrupt(self, task: str, options: str = "", condition: Callable[[], object] = lambda: True) -> None:
        """Kills the playbook once it has begun the first task with this name and the condition holds."""
        self.write_inventory()
        command = self.desk.command(f"PYTHONUNBUFFERED=1 {PLAYBOOK} {options}", "admin")
        process = self.run.start(*command, stdout=subprocess.PIPE, text=True)
        with process.stdout:
            assert any(task in line for line in process.stdout), f"the run has ended before {task!r}"
            wait_for(f"the effect of {task!r}", condition)
            self.desk("pkill -KILL -u admin")
        assert process.wait() != 0

    def status(self) -> dict:
        return json.loads(self.desk.attempt("dqlite status --json", "admin").stdout)

    def lock(self, database: str) -> dict:
        (lock,) = [lock for lock in self.status()["locks"] if lock["database"] == database]
        return lock

    def holder(self, database: str = "shop") -> str:
        return self.lock(database)["holder"]["host"]

    def application(self, database: str) -> dict:
        """Returns what the holder reports about its application, if there is a holder."""
        return self.lock(database)["application"] or {}

    def processes(self) -> dict[str, str]:
        """Returns the main processes of the units of dqlite on all running machines."""
        units = "dqlite", "dqlite-backup@all", APPLICATION
        running = [machine for machine in self.machines.values() if machine.process]
        found = {
            f"{machine.name} {unit}": machine.main_process(unit) for machine in running for unit in units
        }
        return {name: process for name, process in found.items() if process != "0"}

    def acknowledged(self) -> set[str]:
        ledgers = [machine.file("/srv/shop/ledger") for machine in self.machines.values()]
        return {
            token for ledger in ledgers if ledger.exists() for token in ledger.read_text().split("\n")[:-1]
        }

    def verify(self) -> None:
        """Waits for new writes of both processes. Then checks that the cluster has all acknowledged rows."""
        before = self.acknowledged()

        def writers() -> set[str]:
            return {token.partition("-")[0] for token in self.acknowledged() - before}

        wait_for("new writes", lambda: writers() == {"web", "worker"})
        acknowledged = self.acknowledged()
        stored = self.operator("dqlite shop 'SELECT token FROM orders' > rows; wc -l < rows")
        assert acknowledged <= set(self.desk.file("/home/admin/rows").read_text().split())
        print(f"{len(acknowledged)} acknowledged writes, {stored} rows, none lost", flush=True)

    def close(self) -> None:
        for machine in self.machines.values():
            if machine.process:
                journal = machine.attempt("journalctl --no-pager -n 300 -u 'dqlite*' -u shop").stdout
                self.run.log.with_suffix(f".{machine.name}.log").write_text(journal)
            machine.cut_power()
