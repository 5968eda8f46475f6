"""Keys, requests and looks at certificates: what `pki` asks of a child. Only this file imports cryptography."""

from __future__ import annotations

import datetime
import ipaddress
from typing import Any

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import serialization
from cryptography.x509.oid import NameOID
from kubefort.errors import KubefortError
from kubefort.kubeadm.certificates import Certificate
from kubefort.pki import identity
from kubefort.pki.ca import CERTIFICATE_LIFETIME, CertificateAuthority, csr_for, issued_before

from kubefort_agent.host.child import serve


def key_and_request(wanted: Certificate, algorithm: str) -> tuple[str, str]:
    """A new key (PEM in the traditional form, as kubeadm writes keys) and the request (PEM) for its certificate."""
    key = identity.new_key(algorithm)
    pem = serialization.load_pem_private_key(key.encode(), None).private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
    )
    return pem.decode(), csr_for(key, wanted)


def sign(request: str, ca: str, key: str, wanted: Certificate) -> str:
    """The certificate (PEM) for a request, by an authority whose key this host holds, with the names of `wanted`.

    Raises KubefortError where the clock is outside the authority's own life: then it is the clock that is wrong.
    """
    signer = x509.load_pem_x509_certificate(ca.encode())
    begins, ends = signer.not_valid_before_utc, signer.not_valid_after_utc
    now = datetime.datetime.now(datetime.timezone.utc)
    if not begins <= now <= ends:
        raise KubefortError(
            f"it is {now:%Y-%m-%d} by this host's clock, and {signer.subject.rfc4514_string()} lives from "
            f"{begins:%Y-%m-%d} to {ends:%Y-%m-%d}: nothing is signed with it"
        )
    return CertificateAuthority(ca, key).sign(
        request,
        wanted.common_name,
        wanted.organizations,
        wanted.usages,
        wanted.dns_names,
        wanted.ip_addresses,
        min(CERTIFICATE_LIFETIME, ends - now),
    )


def lifetime_remaining(pem: bytes) -> float:
    """The share of a certificate's life that is left by our clock, from 1 to 0 and below."""
    found = x509.load_pem_x509_certificate(pem)
    begins, ends = found.not_valid_before_utc, found.not_valid_after_utc
    return (ends - datetime.datetime.now(datetime.timezone.utc)) / max(ends - begins, datetime.timedelta(seconds=1))


def describe(pem: bytes) -> tuple[str, str, float, float]:
    """The signer's common name and the first digits of its key id, begin and end; nothing where it is none."""
    try:
        found = x509.load_pem_x509_certificate(pem)
    except ValueError:
        return "", "", 0.0, 0.0
    names = found.issuer.get_attributes_for_oid(NameOID.COMMON_NAME)
    id = b""
    for extension in found.extensions:
        if isinstance(extension.value, x509.AuthorityKeyIdentifier):
            id = extension.value.key_identifier or b""
        elif isinstance(extension.value, x509.SubjectKeyIdentifier) and found.issuer == found.subject:
            id = extension.value.digest
    times = found.not_valid_before_utc.timestamp(), found.not_valid_after_utc.timestamp()
    return str(names[0].value) if names else "", id.hex()[:8], *times


def faults(pem: bytes, key: bytes, ca: bytes, wanted: Certificate, share: float) -> tuple[str, ...]:
    """What is wrong with a certificate: unreadable, another key's, another signer's, other names, soon expired."""
    try:
        found = x509.load_pem_x509_certificate(pem)
        private = serialization.load_pem_private_key(key, None)
        signer = x509.load_pem_x509_certificate(ca)
    except (ValueError, TypeError):
        return ("certificate or key cannot be read",)
    lines = []
    if found.public_key() != private.public_key():
        lines.append("certificate and key do not belong together")
    try:
        found.verify_directly_issued_by(signer)
    except (ValueError, TypeError, InvalidSignature):
        lines.append(f"is not signed by {signer.subject.rfc4514_string()}")
    lines += _wrong_names(found, wanted)
    if lifetime_remaining(pem) < share:
        lines.append(f"ends at {found.not_valid_after_utc:%Y-%m-%dT%H:%M:%SZ}, wanted a new one")
    if issued_before(found.not_valid_before_utc.timestamp(), wanted.issued_after):
        lines.append(f"was made at {found.not_valid_before_utc:%Y-%m-%dT%H:%M:%SZ}, wanted a new one")
    if found.not_valid_before_utc > datetime.datetime.now(datetime.timezone.utc):
        lines.append(f"is not valid before {found.not_valid_before_utc:%Y-%m-%dT%H:%M:%SZ}")
    return tuple(lines)


def _wrong_names(found: x509.Certificate, wanted: Certificate) -> list[str]:
    lines = []
    subject = {
        "CN": {str(a.value) for a in found.subject.get_attributes_for_oid(NameOID.COMMON_NAME)},
        "O": {str(a.value) for a in found.subject.get_attributes_for_oid(NameOID.ORGANIZATION_NAME)},
    }
    expected = {"CN": {wanted.common_name}, "O": set(wanted.organizations)}
    for field, values in expected.items():
        if subject[field] != values:
            lines.append(f"{field} is {sorted(subject[field])}, wanted {sorted(values)}")
    try:
        names = found.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        dns, addresses = set(names.get_values_for_type(x509.DNSName)), set(names.get_values_for_type(x509.IPAddress))
    except x509.ExtensionNotFound:
        dns, addresses = set(), set()
    if dns != set(wanted.dns_names):
        lines.append(f"DNS names are {sorted(dns)}, wanted {sorted(wanted.dns_names)}")
    if addresses != {ipaddress.ip_address(address) for address in wanted.ip_addresses}:
        lines.append(f"IP addresses are {sorted(map(str, addresses))}, wanted {sorted(wanted.ip_addresses)}")
    return lines


def answer(request: dict[str, Any]) -> object:
    """The answer to one of `pki`'s requests."""
    if request["do"] == "describe":
        return describe(request["pem"].encode())
    wanted = Certificate(**request["wanted"])
    if request["do"] == "faults":
        pem, key, ca = (request[field].encode() for field in ("pem", "key", "ca"))
        return faults(pem, key, ca, wanted, request["share"])
    if request["do"] == "sign":
        return sign(request["request"], request["ca"], request["key"], wanted)
    return key_and_request(wanted, request["algorithm"])


if __name__ == "__main__":
    serve(lambda requests: [answer(request) for request in requests])
