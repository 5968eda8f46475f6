"""Generate keys and CSRs, and sign and inspect certificates. Generating and signing run in a thread."""

import asyncio
import datetime
import functools

# Never lazily: a package upgrade can remove the library's extension module while this process runs.
import hashlib
import ipaddress
import warnings
from typing import NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.x509.oid import NameOID
from kubefort.errors import KubefortError, describe
from kubefort.kubeadm.certificates import Certificate
from kubefort.pki import identity
from kubefort.pki.ca import BACKDATED, CERTIFICATE_LIFETIME, CertificateAuthority, csr_for, issued_before

# The name of a kubelet may be longer than RFC 5280 allows: see kubefort.pki.ca.subject.
warnings.filterwarnings("ignore", "Attribute's length", module=__name__)

SPREAD = 0.05
"""Renewals of certificates of the same age are spread over this fraction of their lifetime (18 days of a year),
because a renewal restarts some components."""

_UNREADABLE = (
    ValueError,
    TypeError,
    UnsupportedAlgorithm,
    x509.InvalidVersion,
    x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
)
"""What cryptography raises for a damaged file. It parses some parts only when they are used."""


class CertificateSummary(NamedTuple):
    """The issuer's common name and the start of its key ID, and the validity period in Unix times."""

    issuer: str = ""
    issuer_key_id: str = ""
    not_before: float = 0.0
    not_after: float = 0.0


def renewal_share(certificate: Certificate, pem: bytes) -> float:
    """Return the remaining fraction of the lifetime at which to renew. kubelet renews its own first, at 10 to 30%."""
    if certificate.name == "kubelet":
        return 0.05
    # A number from 0 to 1 that looks random, but is always the same for one certificate.
    jitter = int.from_bytes(hashlib.sha256(pem).digest()[:4], "big") / 2**32
    return 1 / 3 + SPREAD * jitter


async def key_and_request(wanted: Certificate, algorithm: str) -> tuple[bytes, str]:
    """Return a new key (PEM, in the traditional format that kubeadm writes) and a CSR (PEM) for it."""
    key = await asyncio.to_thread(identity.new_key, algorithm)
    pem = _load_key(key.encode()).private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
    )
    return pem, await asyncio.to_thread(csr_for, key, wanted)


async def sign(request: str, ca: bytes, key: bytes, wanted: Certificate) -> str:
    """Sign a CSR with a CA key that is on this host, and return a certificate (PEM) with the names of `wanted`.

    Raises KubefortError if the CA is damaged, or not valid at the current time, which suggests a wrong clock.
    """
    try:
        return await asyncio.to_thread(_sign, request, ca.decode(), key.decode(), wanted)
    except _UNREADABLE as error:
        raise KubefortError(f"cannot sign the certificate {wanted.name}: {describe(error)}") from error


def _sign(request: str, ca: str, key: str, wanted: Certificate) -> str:
    signer = x509.load_pem_x509_certificate(ca.encode())
    not_before = signer.not_valid_before_utc
    not_after = signer.not_valid_after_utc
    now = datetime.datetime.now(datetime.UTC)
    if not not_before <= now <= not_after:
        raise KubefortError(
            f"cannot sign with CA {signer.subject.rfc4514_string()}: it is valid from {not_before:%Y-%m-%d} to "
            f"{not_after:%Y-%m-%d}, but this host's clock shows {now:%Y-%m-%d}"
        )
    return CertificateAuthority(ca, key).sign(
        request,
        wanted.common_name,
        wanted.organizations,
        usages=wanted.usages,
        dns_names=wanted.dns_names,
        ip_addresses=wanted.ip_addresses,
        lifetime=min(CERTIFICATE_LIFETIME, not_after - now),
    )


@functools.lru_cache(maxsize=64)  # the same certificates are reported every minute
def summary(pem: bytes) -> CertificateSummary:
    """Summarize a certificate. All fields are empty if it cannot be read."""
    try:
        certificate = x509.load_pem_x509_certificate(pem)
        common_names = certificate.issuer.get_attributes_for_oid(NameOID.COMMON_NAME)
        return CertificateSummary(
            issuer=str(common_names[0].value) if common_names else "",
            issuer_key_id=_issuer_key_id(certificate).hex()[:8],
            not_before=certificate.not_valid_before_utc.timestamp(),
            not_after=certificate.not_valid_after_utc.timestamp(),
        )
    except _UNREADABLE:
        return CertificateSummary()


def _issuer_key_id(certificate: x509.Certificate) -> bytes:
    """Return the ID of the key that signed a certificate, or no bytes if the certificate does not tell."""
    is_self_signed = certificate.issuer == certificate.subject
    key_id = b""
    for extension in certificate.extensions:
        if isinstance(extension.value, x509.AuthorityKeyIdentifier):  # glossary: allow
            key_id = extension.value.key_identifier or b""
        elif isinstance(extension.value, x509.SubjectKeyIdentifier) and is_self_signed:
            key_id = extension.value.digest
    return key_id


def faults(pem: bytes, key: bytes, ca: bytes, wanted: Certificate, share: float | None = None) -> tuple[str, ...]:
    """Return a certificate's problems: unreadable, key mismatch, wrong issuer, wrong names or due for renewal.

    `share` is the fraction of its lifetime that must remain, by default `renewal_share`.
    """
    if share is None:
        share = renewal_share(wanted, pem)
    try:
        certificate = x509.load_pem_x509_certificate(pem)
        return _faults(certificate, _load_key(key), x509.load_pem_x509_certificate(ca), wanted, share)
    except _UNREADABLE:
        return ("certificate or key cannot be read",)


def _load_key(pem: bytes) -> PrivateKeyTypes:
    """Load a private key. Raises one of _UNREADABLE if it is damaged.

    The library's check of an RSA key tests its primes, and stops all threads meanwhile: 0.3 s for RSA-4096. Damage
    already shows in numbers that contradict each other.
    """
    key = serialization.load_pem_private_key(pem, None, unsafe_skip_rsa_key_validation=True)
    if isinstance(key, rsa.RSAPrivateKey):
        numbers = key.private_numbers()
        is_consistent = (
            min(numbers.p, numbers.q) > 1
            and numbers.p * numbers.q == numbers.public_numbers.n
            and numbers.dmp1 == rsa.rsa_crt_dmp1(numbers.d, numbers.p)
            and numbers.dmq1 == rsa.rsa_crt_dmq1(numbers.d, numbers.q)
            and numbers.iqmp == rsa.rsa_crt_iqmp(numbers.p, numbers.q)
        )
        if not is_consistent:
            raise ValueError("the RSA key is damaged")
    return key


def _faults(
    certificate: x509.Certificate,
    private_key: PrivateKeyTypes,
    signer: x509.Certificate,
    wanted: Certificate,
    share: float,
) -> tuple[str, ...]:
    problems = []
    if certificate.public_key() != private_key.public_key():
        problems.append("certificate does not match its key")
    try:
        certificate.verify_directly_issued_by(signer)
    except ValueError, TypeError, InvalidSignature:
        problems.append(f"is not signed by {signer.subject.rfc4514_string()}")
    problems += _wrong_names(certificate, wanted)
    if _lifetime_remaining(certificate) < share:
        problems.append(f"expires at {certificate.not_valid_after_utc:%Y-%m-%dT%H:%M:%SZ} and is due for renewal")
    now = datetime.datetime.now(datetime.UTC)
    not_before = certificate.not_valid_before_utc
    # A renewal that was requested with a clock that is ahead is ignored: no new certificate could satisfy it yet.
    can_satisfy_renewal = wanted.issued_after <= (now + BACKDATED).timestamp()
    if can_satisfy_renewal and issued_before(not_before.timestamp(), wanted.issued_after):
        problems.append(f"was issued at {not_before:%Y-%m-%dT%H:%M:%SZ}, before the requested renewal")
    if not_before > now:
        problems.append(f"is not valid before {not_before:%Y-%m-%dT%H:%M:%SZ}")
    return tuple(problems)


def _wrong_names(certificate: x509.Certificate, wanted: Certificate) -> list[str]:
    """Describe each difference from `wanted` in the certificate's subject and its alternative names."""
    problems = []
    subject = {
        "CN": {str(attribute.value) for attribute in certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)},
        "O": {
            str(attribute.value) for attribute in certificate.subject.get_attributes_for_oid(NameOID.ORGANIZATION_NAME)
        },
    }
    expected = {"CN": {wanted.common_name}, "O": set(wanted.organizations)}
    for field, values in expected.items():
        if subject[field] != values:
            problems.append(f"{field} is {sorted(subject[field])}, expected {sorted(values)}")
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        dns_names = set(names.get_values_for_type(x509.DNSName))
        addresses = set(names.get_values_for_type(x509.IPAddress))
    except x509.ExtensionNotFound:
        dns_names = set()
        addresses = set()
    if dns_names != set(wanted.dns_names):
        problems.append(f"DNS names are {sorted(dns_names)}, expected {sorted(wanted.dns_names)}")
    if addresses != {ipaddress.ip_address(address) for address in wanted.ip_addresses}:
        problems.append(f"IP addresses are {sorted(map(str, addresses))}, expected {sorted(wanted.ip_addresses)}")
    return problems


def _lifetime_remaining(certificate: x509.Certificate) -> float:
    """Return the remaining fraction of a certificate's lifetime: 1 when new, negative after it expires."""
    remaining = certificate.not_valid_after_utc - datetime.datetime.now(datetime.UTC)
    lifetime = certificate.not_valid_after_utc - certificate.not_valid_before_utc
    return remaining / max(lifetime, datetime.timedelta(seconds=1))
