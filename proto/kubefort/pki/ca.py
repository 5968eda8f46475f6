"""Certificate authorities: the coordinator's, and those whose key a control-plane host holds while nobody else answers.

Imports cryptography, so it is imported where that is wanted anyway.
"""

from __future__ import annotations

import datetime
import ipaddress
import warnings
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm.certificates import Certificate

CA_LIFETIME = datetime.timedelta(days=3650)
CERTIFICATE_LIFETIME = datetime.timedelta(days=365)
BACKDATED = datetime.timedelta(minutes=5)
SKEW = datetime.timedelta(seconds=30)
"""By how much hosts' clocks may differ (preflight fails above it)."""
_USAGES = {"server": ExtendedKeyUsageOID.SERVER_AUTH, "client": ExtendedKeyUsageOID.CLIENT_AUTH}


@dataclass(frozen=True)
class CertificateAuthority:
    """A certificate authority: certificate and key, PEM. The key of an external one is ""."""

    certificate: str
    key: str

    @classmethod
    def from_key(cls, key: str, common_name: str) -> CertificateAuthority:
        """The authority of a key, with a new certificate for ten years that it signs itself."""
        private: Any = serialization.load_pem_private_key(key.encode(), None)
        name, public = subject(common_name), private.public_key()
        builder = (
            _builder(name, name, public, CA_LIFETIME, signs=True)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
            .add_extension(x509.SubjectAlternativeName([x509.DNSName(common_name)]), critical=False)
        )
        return cls(_signed(builder, private), key)

    def sign(
        self,
        request: str,
        common_name: str,
        organizations: Iterable[str] = (),
        usages: Iterable[str] = ("client",),
        dns_names: Iterable[str] = (),
        ip_addresses: Iterable[str] = (),
        lifetime: datetime.timedelta = CERTIFICATE_LIFETIME,
    ) -> str:
        """A certificate (PEM) for the public key of `request`; nothing else of the request is taken.

        Raises Refused where the authority is an external one.
        """
        if not self.key:
            raise Refused(
                "this authority is an external one: nothing is signed with it here",
                "have a certificate signed there; each control-plane host has /etc/kubernetes/admin.conf",
            )
        public: Any = load_csr(request).public_key()
        issuer = x509.load_pem_x509_certificate(self.certificate.encode())
        identifier = _identifier(issuer)
        builder = _builder(
            subject(common_name, organizations), issuer.subject, public, lifetime, signs=False
        ).add_extension(x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(identifier), critical=False)
        for extension in _purposes(usages, dns_names, ip_addresses):
            builder = builder.add_extension(extension, critical=False)
        return _signed(builder, serialization.load_pem_private_key(self.key.encode(), None))


def issued_before(begins: float, time: float) -> bool:
    """Whether a certificate that is good from `begins` on was made before `time`, whichever host's clock said so."""
    return begins + (BACKDATED + SKEW).total_seconds() < time


def key_id(certificate: str) -> str:
    """The first 8 digits of the key id of an authority: it stands in what it signs. The first of several counts."""
    return _identifier(x509.load_pem_x509_certificate(certificate.encode())).digest.hex()[:8]


def _identifier(ca: x509.Certificate) -> x509.SubjectKeyIdentifier:
    try:
        return ca.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    except x509.ExtensionNotFound:  # kubeadm's before v1.19
        return x509.SubjectKeyIdentifier.from_public_key(ca.public_key())


def _purposes(usages: Iterable[str], dns_names: Iterable[str], ip_addresses: Iterable[str]) -> list[x509.ExtensionType]:
    names: list[x509.GeneralName] = [x509.DNSName(name) for name in dns_names]
    names += [x509.IPAddress(ipaddress.ip_address(address)) for address in ip_addresses]
    usage = x509.ExtendedKeyUsage([_USAGES[usage] for usage in usages])
    return [usage, x509.SubjectAlternativeName(names)] if names else [usage]


def csr_for(key: str, wanted: Certificate) -> str:
    """A request (PEM) that says all that somebody outside must know to sign it."""
    private: Any = serialization.load_pem_private_key(key.encode(), None)
    builder = x509.CertificateSigningRequestBuilder().subject_name(subject(wanted.common_name, wanted.organizations))
    for extension in _purposes(wanted.usages, wanted.dns_names, wanted.ip_addresses):
        builder = builder.add_extension(extension, critical=False)
    return builder.sign(private, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()


def csr_matches(request: str, wanted: Certificate) -> bool:
    """Whether a request asks for just that, and nothing more. Raises InvalidInput where it is none."""
    found = load_csr(request)
    purposes = _purposes(wanted.usages, wanted.dns_names, wanted.ip_addresses)
    named = found.subject == subject(wanted.common_name, wanted.organizations)
    return named and [each.value for each in found.extensions] == purposes


def subject(common_name: str, organizations: Iterable[str] = ()) -> x509.Name:
    attributes = [x509.NameAttribute(NameOID.ORGANIZATION_NAME, each) for each in organizations]
    # Kubernetes' names may be longer than RFC 5280's 64 characters ("system:node:" and a host name), and Go reads them.
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        return x509.Name([*attributes, x509.NameAttribute(NameOID.COMMON_NAME, common_name, _validate=False)])


def load_csr(request: str) -> x509.CertificateSigningRequest:
    """A certificate request (PEM) whose signature is right; raises InvalidInput otherwise."""
    try:
        loaded = x509.load_pem_x509_csr(request.encode())
        valid = loaded.is_signature_valid
    except (ValueError, TypeError, InvalidSignature) as error:
        raise InvalidInput(f"not a certificate request: {error}") from error
    if not valid:
        raise InvalidInput("the certificate request's signature is wrong")
    return loaded


def _builder(
    name: x509.Name, issuer: x509.Name, public: Any, lifetime: datetime.timedelta, *, signs: bool
) -> x509.CertificateBuilder:
    now = datetime.datetime.now(datetime.timezone.utc)
    usage = x509.KeyUsage(
        digital_signature=True,
        key_encipherment=True,
        key_cert_sign=signs,
        content_commitment=False,
        data_encipherment=False,
        key_agreement=False,
        crl_sign=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(issuer)
        .public_key(public)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - BACKDATED)
        .not_valid_after(now + lifetime)
        .add_extension(usage, critical=True)
        .add_extension(x509.BasicConstraints(ca=signs, path_length=None), critical=True)
    )


def _signed(builder: x509.CertificateBuilder, key: Any) -> str:
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()
