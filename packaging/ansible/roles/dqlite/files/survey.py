"""Prints what the role needs to know about this machine, as JSON. Changes nothing, and prints no secret.

The argument is a JSON object with the place of the backup, the names of the secrets, and the applications.
The machine may have no dqlite yet, so link files are read later, by tasks/application_checks.yml.
"""

import hashlib
import json
import os
import re
import subprocess
import sys
from pathlib import Path

STATE = Path("/var/lib/dqlite-ansible")
SECRETS = Path("/etc/dqlite")
UNITS = Path("/etc/systemd/system")
START_BYTES = 32 * 1024


def output(*command: str) -> str:
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()


def start_of(path: Path) -> bytes:
    """Returns the first bytes of a file, or none if it is missing."""
    if not path.is_file():
        return b""
    with path.open("rb") as file:
        return file.read(START_BYTES)


def unit_property(unit: str, name: str) -> str:
    return output("systemctl", "show", "--value", f"--property={name}", "--", unit)


def survey_application(name: str, user: str, file: Path, old_units: list[str]) -> dict[str, object]:
    return {
        "is_sqlite_file": start_of(file).startswith(b"SQLite format 3\0"),
        "is_moving": (STATE / f"{name}.moving").exists(),
        "may_write": output(
            "runuser", "-u", user, "--", "sh", "-c", 'test -w "$0" && echo yes', str(file.parent)
        )
        == "yes",
        "old_units": [unit for unit in old_units if unit_property(unit, "LoadState") == "loaded"],
    }


def instances() -> dict[str, str]:
    """Returns the applications whose units are enabled or running, each with the path after --lock-for."""
    found = {}
    for unit in UNITS.glob("dqlite-app-*.service"):
        state = unit_property(unit.name, "UnitFileState"), unit_property(unit.name, "ActiveState")
        path = re.search(r'--lock-for (".*") -- ', unit.read_text())
        if path and state not in [("disabled", "inactive"), ("disabled", "failed")]:
            name = unit.stem.removeprefix("dqlite-app-")
            found[name] = json.loads(path[1]).replace("%%", "%").replace("$$", "$")
    return found


def main() -> None:
    asked = json.loads(sys.argv[1])
    secrets = [SECRETS / name for name in asked["secrets"]]
    place = Path(asked["backup_place"])
    has_program = Path("/usr/bin/dqlite").exists()
    has_data = Path("/var/lib/dqlite/info.yaml").exists()
    facts = {
        "hostname": os.uname().nodename,
        "architecture": output("dpkg", "--print-architecture"),
        "packages": start_of(STATE / "packages").decode().strip() if has_program else "",
        "has_data": has_data,
        "has_other_directory": bool(
            re.search(rb"(?m)^\s*DQLITE_DIR\s*=", start_of(Path("/etc/default/dqlite")))
        ),
        # An empty node is active while it waits for a cluster, but no quorum depends on it.
        "runs_node": has_data and unit_property("dqlite.service", "ActiveState") == "active",
        "secrets": {
            path.name: hashlib.sha1(path.read_bytes()).hexdigest() for path in secrets if path.exists()
        },
        "has_backup_unit": (UNITS / "dqlite-backup@all.service.d/place.conf").exists(),
        "backup_has_files": place.is_dir() and any(entry.name != "lost+found" for entry in place.iterdir()),
        "instances": instances(),
        "applications": {
            each["name"]: survey_application(
                each["name"], each["user"], Path(each["file"]), each["old_units"]
            )
            for each in asked["applications"]
        },
    }
    print(json.dumps(facts))


main()
