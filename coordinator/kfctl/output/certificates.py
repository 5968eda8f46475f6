"""The certificates that agents report, as `kfctl certs list` shows them. Pure."""

from __future__ import annotations

import re
from pathlib import Path

from kubefort.errors import InvalidInput, Refused
from kubefort.model.overview import Overview
from kubefort.model.status import CertificateState

from kfctl.output.formatting import clock, columns, duration


def rows(overview: Overview, hosts: tuple[str, ...] = ()) -> list[tuple[str, CertificateState]]:
    """(host, certificate) of these hosts, or of all, those that end first at the top. Raises Refused."""
    known = {host.name for host in overview.hosts}
    if strangers := [name for name in hosts if name not in known]:
        raise Refused(f"there is no host {', '.join(strangers)}", "see `kfctl nodes`")
    found = [
        (host.name, each)
        for host in overview.hosts
        if host.status is not None and (not hosts or host.name in hosts)
        for each in host.status.certificates
    ]
    return sorted(found, key=lambda row: (row[1].not_after, row[0], row[1].name))


def page(found: list[tuple[str, CertificateState]], now: float) -> str:
    """The table. SERVED is what the program shows to whoever connects: only that counts."""
    if not found:
        return "No host has reported certificates yet."
    table = [("HOST", "CERTIFICATE", "ENDS", "LEFT", "SIGNED BY", "SERVED")]
    for host, each in found:
        left = duration(each.not_after - now) if each.not_after > now else "ended"
        table.append(
            (host, each.name, clock(each.not_after), left, f"{each.issuer} {each.issuer_key_id}", served(each))
        )
    return columns(table)


def served(certificate: CertificateState) -> str:
    """In words; "-" for one that nobody serves, such as a client's."""
    if certificate.served == "another":
        return f"another one, which ends {clock(certificate.served_not_after)}"
    return {"": "-", "this": "yes", "nothing": "nobody answers"}[certificate.served]


def read(path: Path) -> str:
    """The first certificate in a file, and no key that lies beside it. Raises InvalidInput."""
    try:
        text = path.read_text(errors="replace")
    except OSError as error:
        raise InvalidInput(f"{path}: {error.strerror}", "name the files that the CA gave you") from error
    found = re.search(r"-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----", text, re.DOTALL)
    if found is None:
        raise InvalidInput(f"{path} has no certificate in PEM", f"of DER: openssl x509 -inform der -in {path}")
    return found[0]
