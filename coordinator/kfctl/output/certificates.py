"""Format the certificates that agents report for `kfctl certs list`, and read certificate files."""

from __future__ import annotations

import re
from pathlib import Path

from kubefort.errors import InvalidInput, Refused
from kubefort.model.hosts.status import CertificateState
from kubefort.model.reports.overview import Overview

from kfctl.output.formatting import clock, columns, duration


def rows(overview: Overview, hosts: tuple[str, ...] = ()) -> list[tuple[str, CertificateState]]:
    """Return (host, certificate) pairs of `hosts` (default: all) by expiry. Raises Refused for an unknown host."""
    known = {host.name for host in overview.hosts}
    if unknown := [name for name in hosts if name not in known]:
        raise Refused(f"host {', '.join(unknown)} not found", "run `kfctl nodes` to list the hosts")
    found = [
        (host.name, certificate)
        for host in overview.hosts
        if host.status is not None and (not hosts or host.name in hosts)
        for certificate in host.status.certificates
    ]
    found += [] if hosts else [("", each) for each in overview.fleet_cas]  # they belong to no host
    return sorted(found, key=lambda row: (row[1].not_after, row[0], row[1].name))


def page(found: list[tuple[str, CertificateState]], now: float) -> str:
    """Return the table. SERVED tells whether the component presents this certificate to its clients."""
    if not found:
        return "No host has reported certificates yet."
    table = [("HOST", "CERTIFICATE", "EXPIRES", "REMAINING", "ISSUER", "SERVED")]
    for host, each in found:
        remaining = duration(each.not_after - now) if each.not_after > now else "expired"
        table.append(
            (
                host or "-",
                each.name,
                clock(each.not_after),
                remaining,
                f"{each.issuer} {each.issuer_key_id}",
                served(each),
            )
        )
    return columns(table)


def served(certificate: CertificateState) -> str:
    """Return the value of the SERVED column: "-" for a certificate that is never served, such as a client's."""
    if certificate.served == "another":
        return f"no (served certificate expires {clock(certificate.served_not_after)})"
    return {"": "-", "this": "yes", "nothing": "no response"}.get(certificate.served, certificate.served)


def read(path: Path) -> str:
    """Return the first PEM certificate in a file, without any private key in that file. Raises InvalidInput."""
    try:
        text = path.read_text(errors="replace")
    except OSError as error:
        raise InvalidInput(f"cannot read {path}: {error.strerror}", "pass the files that the CA issued") from error
    found = re.search(r"-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----", text, re.DOTALL)
    if found is None:
        raise InvalidInput(
            f"{path} contains no PEM certificate", f"convert a DER file with `openssl x509 -inform der -in {path}`"
        )
    return found[0]
