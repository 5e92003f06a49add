"""The certificates and the bucket with which the manual runs backups."""

from collections.abc import Callable
from contextlib import closing, suppress
from http import HTTPStatus
from http.client import HTTPConnection
from pathlib import Path

import pytest

from cluster import PATIENCE_S, wait_for
from harness.processes import Runner

DUMP = ["-c", "backup.crt", "-k", "backup.key"]


def with_certificates(dqlite: Callable[..., str], work: Path, patch: pytest.MonkeyPatch) -> Callable[..., str]:
    """Gives nodes and commands the cluster certificate. Returns a `dqlite` whose backups have only the right dump."""
    dqlite("certificate", "cluster")
    dqlite("certificate", "client", "backup", "--rights", "dump", "--database", "*")
    patch.setenv("DQLITE_CERT", str(work / "cluster.crt"))
    patch.setenv("DQLITE_KEY", str(work / "cluster.key"))

    def call(*arguments: object, **options: object) -> str:
        is_backup = arguments[0] == "backup" and "-s" in arguments
        return dqlite(*arguments, *(DUMP if is_backup else []), **options)

    return call


def start_bucket(minio: str, run: Runner, work: Path, address: str, patch: pytest.MonkeyPatch) -> None:
    """Starts MinIO with the bucket s3://backups, and gives later commands its address and credentials."""
    (work / "s3/backups").mkdir(parents=True)
    settings = {
        "AWS_ACCESS_KEY_ID": "operator",
        "AWS_SECRET_ACCESS_KEY": "only for tests",
        "AWS_ENDPOINT_URL": f"http://{address}",
        "AWS_EC2_METADATA_DISABLED": "true",
        "MINIO_ROOT_USER": "operator",
        "MINIO_ROOT_PASSWORD": "only for tests",
        "MINIO_BROWSER": "off",
        "MINIO_UPDATE": "off",
        "no_proxy": "*",
    }
    for name, value in settings.items():
        patch.setenv(name, value)
    run.start(minio, "server", "--address", address, "--certs-dir", work / "minio", work / "s3")

    def is_ready() -> bool:
        with suppress(OSError), closing(HTTPConnection(address, timeout=PATIENCE_S)) as connection:
            connection.request("GET", "/minio/health/cluster")
            return connection.getresponse().status == HTTPStatus.OK
        return False

    wait_for("MinIO", is_ready)
