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
STOPPED = ["inactive", "failed"]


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


def access_to(file: Path) -> dict[str, str]:
    if not file.is_file():
        return {}
    return {"group": str(file.stat().st_gid), "mode": f"{file.stat().st_mode & 0o777:04o}"}


def survey_application(name: str, user: str, file: Path, old_units: list[str]) -> dict[str, object]:
    # The link into a mount is not followed, because the mount may wait for the cluster.
    mounted = Path("/mnt").resolve() / f"dqlite-{name}/db/{name}"
    is_mounted = file.is_symlink() and os.readlink(file) == str(mounted)
    mount_settings = start_of(Path(f"/etc/default/dqlite-mount@{name}")).decode()
    loaded = [unit for unit in old_units if unit_property(unit, "LoadState") == "loaded"]
    return {
        "is_sqlite_file": not is_mounted and start_of(file).startswith(b"SQLite format 3\0"),
        "access": {} if is_mounted else access_to(file),
        "is_mounted": is_mounted,
        "is_other_symbolic_link": file.is_symlink() and not is_mounted,
        "mounted_cluster": "".join(re.findall(r"(?m)^DQLITE_PARAMETER=cluster=(\S+)", mount_settings)),
        "is_moving": (STATE / f"{name}.moving").exists(),
        "may_write": output(
            "runuser", "-u", user, "--", "sh", "-c", 'test -w "$0" && echo yes', str(file.parent)
        )
        == "yes",
        "old_units": loaded,
        "active_units": [unit for unit in loaded if unit_property(unit, "ActiveState") not in STOPPED],
        "enabled_units": [unit for unit in loaded if unit_property(unit, "UnitFileState") == "enabled"],
    }


def is_in_use(unit: str) -> bool:
    return (
        unit_property(unit, "UnitFileState") == "enabled" or unit_property(unit, "ActiveState") not in STOPPED
    )


def instances() -> dict[str, str]:
    """Returns the applications whose units are enabled or running, each with the path after --lock-for."""
    found = {}
    for unit in UNITS.glob("dqlite-app-*.service"):
        path = re.search(r'--lock-for ("(?:\\.|[^"\\])*")', unit.read_text())
        if path and is_in_use(unit.name):
            name = unit.stem.removeprefix("dqlite-app-")
            found[name] = json.loads(path[1]).replace("%%", "%").replace("$$", "$")
    return found


def mounts() -> list[str]:
    """Returns the applications whose mounts the role has set up, if those are enabled or running."""
    names = [unit.stem.removeprefix("dqlite-app-") for unit in UNITS.glob("dqlite-app-*.service")]
    names = [name for name in names if Path(f"/etc/default/dqlite-mount@{name}").exists()]
    return [name for name in names if is_in_use(f"dqlite-mount@{name}.service")]


def certificates(files: list[Path]) -> list[str]:
    """Returns each certificate in the files as one line. A client's file has the cluster's certificate too."""
    text = b"".join(start_of(file) for file in files if file.suffix == ".crt").decode(errors="replace")
    return ["".join(body.split()) for body in re.findall(r"BEGIN CERTIFICATE-----([^-]*)", text)]


def main() -> None:
    asked = json.loads(sys.argv[1])
    secrets = [SECRETS / name for name in asked["secrets"]]
    place = Path(asked["backup_place"])
    has_program = Path("/usr/bin/dqlite").exists()
    has_data = Path("/var/lib/dqlite/info.yaml").exists()
    id_file = start_of(Path("/var/lib/dqlite/cluster-id")).decode(errors="replace")
    facts = {
        "hostname": os.uname().nodename,
        "architecture": output("dpkg", "--print-architecture"),
        "packages": start_of(STATE / "packages").decode().strip() if has_program else "",
        "has_data": has_data,
        # A forced recovery gives a cluster a new id, and the file keeps the former ones.
        "cluster_ids": re.findall(r"(?m)^(?:id|former) (\S+)", id_file) if "state settled" in id_file else [],
        "certificates": certificates(secrets),
        "has_other_directory": bool(
            re.search(rb"(?m)^\s*DQLITE_DIR\s*=", start_of(Path("/etc/default/dqlite")))
        ),
        # An empty node is active while it waits for a cluster, but no quorum depends on it.
        "runs_node": has_data and unit_property("dqlite.service", "ActiveState") == "active",
        "secrets": {
            path.name: hashlib.sha1(path.read_bytes()).hexdigest() for path in secrets if path.exists()
        },
        "has_backup_unit": (UNITS / "dqlite-backup@all.service.d/place.conf").exists(),
        "backup_location": f"{os.uname().nodename}:{place.resolve()}",
        "backup_has_files": place.is_dir() and any(entry.name != "lost+found" for entry in place.iterdir()),
        "instances": instances(),
        "mounts": mounts(),
        "jobs": [unit.stem for unit in UNITS.glob("dqlite-job-*@*.service")],
        "applications": {
            each["name"]: survey_application(
                each["name"], each["user"], Path(each["file"]), each["old_units"]
            )
            for each in asked["applications"]
        },
    }
    print(json.dumps(facts))


main()
