"""Format the certificates that agents report for `kfctl certs list`, and read certificate files."""

import re
import shlex
from pathlib import Path
from typing import NamedTuple

from kubefort.errors import InvalidInput, Refused
from kubefort.model.hosts.status import CertificateState
from kubefort.model.reports.overview import Overview

from kfctl.output.formatting import clock, columns, duration


class HostCertificate(NamedTuple):
    """A certificate and the host that has it. `host` is "" for a fleet CA, which belongs to no host."""

    host: str
    certificate: CertificateState


def rows(overview: Overview, hosts: tuple[str, ...] = ()) -> list[HostCertificate]:
    """Return the certificates of `hosts` by expiry. Raises Refused for an unknown host.

    Without `hosts`, return those of all hosts, and the fleet CAs.
    """
    existing_names = {host.name for host in overview.hosts}
    if unknown := [name for name in hosts if name not in existing_names]:
        raise Refused(f"host {', '.join(unknown)} not found", "run `kfctl nodes` to list the hosts")
    certificates = []
    for host in overview.hosts:
        is_selected = not hosts or host.name in hosts
        if is_selected and host.status is not None:
            certificates += [HostCertificate(host.name, certificate) for certificate in host.status.certificates]
    if not hosts:
        # A fleet CA belongs to no host.
        certificates += [HostCertificate("", ca) for ca in overview.fleet_cas]
    return sorted(certificates, key=lambda row: (row.certificate.not_after, row.host, row.certificate.name))


def page(certificates: list[HostCertificate], now: float) -> str:
    """Return the table. SERVED tells whether the component presents this certificate to its clients."""
    if not certificates:
        return "No host has reported certificates yet."
    table = [("HOST", "CERTIFICATE", "EXPIRES", "REMAINING", "ISSUER", "SERVED")]
    for host, certificate in certificates:
        expires = clock(certificate.not_after)
        remaining = duration(certificate.not_after - now) if certificate.not_after > now else "expired"
        issuer = f"{certificate.issuer} {certificate.issuer_key_id}"
        table.append((host or "-", certificate.name, expires, remaining, issuer, served(certificate)))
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
    match = re.search(r"-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----", text, re.DOTALL)
    if match is None:
        raise InvalidInput(
            f"{path} contains no PEM certificate",
            f"convert a DER file with `openssl x509 -inform der -in {shlex.quote(str(path))}`",
        )
    return match[0]
