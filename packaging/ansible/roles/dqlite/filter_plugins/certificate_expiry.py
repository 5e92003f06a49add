"""Finds the client certificates that a run should renew. ansible-core depends on the library that reads them."""

import calendar
import time
from pathlib import Path

from cryptography import x509  # type: ignore[import-not-found, unused-ignore]

RENEWAL_S = 90 * 24 * 3600


def read(path: Path) -> x509.Certificate:
    """Returns the first certificate of a file."""
    content = path.read_bytes()
    if b"-----BEGIN" in content:
        return x509.load_pem_x509_certificate(content)
    return x509.load_der_x509_certificate(content)


def expiry(certificate: x509.Certificate) -> float:
    # Debian 12's library lacks the first attribute, and later ones warn of the second.
    moment = getattr(certificate, "not_valid_after_utc", None) or certificate.not_valid_after
    return calendar.timegm(moment.utctimetuple())


def expiring(names: list[str], directory: str) -> list[str]:
    """Leaves out the certificates of another authority, and those that last as long as the cluster's."""
    names = [name for name in names if Path(directory, f"{name}.crt").exists()]
    if not names:
        return []
    cluster = read(Path(directory, "cluster.crt"))
    limit = min(time.time() + RENEWAL_S, expiry(cluster))
    clients = {name: read(Path(directory, f"{name}.crt")) for name in names}
    return [
        name
        for name, client in clients.items()
        if client.issuer == cluster.subject and expiry(client) < limit
    ]


class FilterModule:
    """Ansible finds filters through a class with this name."""

    def filters(self) -> dict[str, object]:
        return {"dqlite_expiring": expiring}
