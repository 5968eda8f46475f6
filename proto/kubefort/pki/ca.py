"""CAs that sign certificates: on the coordinator, or on a control-plane host if the coordinator is unreachable.

This module imports cryptography, so import it lazily from code that does not otherwise need that.
"""

import datetime
import ipaddress
import warnings
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm.certificates import Certificate

CA_LIFETIME = datetime.timedelta(days=3650)
CERTIFICATE_LIFETIME = datetime.timedelta(days=365)
BACKDATED = datetime.timedelta(minutes=5)
CA_BACKDATED = datetime.timedelta(hours=23)
"""More than any time zone, so that a CA from a host whose hardware clock is in local time survives the correction."""
EPOCH = datetime.datetime.fromtimestamp(0, datetime.UTC)
SKEW = datetime.timedelta(seconds=30)
"""The maximum clock skew between hosts. Preflight fails above it."""
_USUAL_RSA_EXPONENT = 65537
_USAGES = {"server": ExtendedKeyUsageOID.SERVER_AUTH, "client": ExtendedKeyUsageOID.CLIENT_AUTH}


@dataclass(frozen=True)
class CertificateAuthority:
    """A CA certificate and its key, both PEM. The key of an external CA is "".

    With `from_epoch`, the certificates that it issues are valid from 1970, so that no clock finds them "not yet valid".
    """

    certificate: str
    key: str
    from_epoch: bool = field(default=False, compare=False)

    @classmethod
    def from_key(cls, key: str, common_name: str, *, from_epoch: bool = False) -> CertificateAuthority:
        """Return a CA for `key` with a new self-signed certificate that is valid for ten years."""
        private_key: Any = serialization.load_pem_private_key(key.encode(), None)
        name = subject(common_name)
        public_key = private_key.public_key()
        now = datetime.datetime.now(datetime.UTC)
        start = EPOCH if from_epoch else now - CA_BACKDATED
        builder = (
            _builder(public_key, name=name, issuer=name, start=start, end=now + CA_LIFETIME, is_ca=True)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(public_key), critical=False)
            .add_extension(x509.SubjectAlternativeName([x509.DNSName(common_name)]), critical=False)
        )
        return cls(_sign_to_pem(builder, private_key), key, from_epoch)

    def sign(
        self,
        request: str,
        common_name: str,
        organizations: Iterable[str] = (),
        *,
        usages: Iterable[str] = ("client",),
        dns_names: Iterable[str] = (),
        ip_addresses: Iterable[str] = (),
        lifetime: datetime.timedelta = CERTIFICATE_LIFETIME,
        at_least_until: float | None = None,
    ) -> str:
        """Issue a PEM certificate for the public key in the CSR `request`. The rest of the CSR is ignored.

        It expires after `lifetime`, but not before the Unix time `at_least_until`, which does not depend on the clock.
        Raises Refused if this is an external CA.
        """
        if not self.key:
            raise Refused(
                "cannot sign certificates with an external CA: its private key is not available",
                "sign the certificate with the external CA, or use /etc/kubernetes/admin.conf on a control-plane host",
            )
        public_key: Any = load_csr(request).public_key()
        issuer = x509.load_pem_x509_certificate(self.certificate.encode())
        identifier = _key_identifier(issuer)
        issuer_id = x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(identifier)  # glossary: allow
        now = datetime.datetime.now(datetime.UTC)
        start = EPOCH if self.from_epoch else now - BACKDATED
        end = now + lifetime
        if at_least_until is not None:
            end = max(end, EPOCH + datetime.timedelta(seconds=at_least_until))
        name = subject(common_name, organizations)
        builder = _builder(public_key, name=name, issuer=issuer.subject, start=start, end=end, is_ca=False)
        builder = builder.add_extension(issuer_id, critical=False)
        for extension in _usage_and_name_extensions(usages, dns_names, ip_addresses):
            builder = builder.add_extension(extension, critical=False)
        return _sign_to_pem(builder, serialization.load_pem_private_key(self.key.encode(), None))


def issued_before(not_before: float, time: float) -> bool:
    """Return whether a certificate valid from `not_before` was issued before `time`, allowing for clock skew."""
    return not_before + (BACKDATED + SKEW).total_seconds() < time


def key_id(certificate: str) -> str:
    """Return the first 8 hex digits of a CA's subject key identifier. For a bundle, use the first certificate."""
    return _key_identifier(x509.load_pem_x509_certificate(certificate.encode())).digest.hex()[:8]


def _key_identifier(ca: x509.Certificate) -> x509.SubjectKeyIdentifier:
    try:
        return ca.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    except x509.ExtensionNotFound:  # a CA created by kubeadm before v1.19
        return x509.SubjectKeyIdentifier.from_public_key(ca.public_key())


def _usage_and_name_extensions(
    usages: Iterable[str], dns_names: Iterable[str], ip_addresses: Iterable[str]
) -> list[x509.ExtensionType]:
    names: list[x509.GeneralName] = [x509.DNSName(name) for name in dns_names]
    names += [x509.IPAddress(ipaddress.ip_address(address)) for address in ip_addresses]
    usage = x509.ExtendedKeyUsage([_USAGES[usage] for usage in usages])
    return [usage, x509.SubjectAlternativeName(names)] if names else [usage]


def csr_for(key: str, wanted: Certificate) -> str:
    """Return a PEM CSR with the subject, SANs and usages that an external CA needs to issue `wanted`."""
    private_key: Any = serialization.load_pem_private_key(key.encode(), None)
    builder = x509.CertificateSigningRequestBuilder().subject_name(subject(wanted.common_name, wanted.organizations))
    for extension in _usage_and_name_extensions(wanted.usages, wanted.dns_names, wanted.ip_addresses):
        builder = builder.add_extension(extension, critical=False)
    return builder.sign(private_key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()


def csr_matches(request: str, wanted: Certificate) -> bool:
    """Return whether a CSR requests exactly `wanted`. Raises InvalidInput if the CSR is invalid."""
    csr = load_csr(request)
    wanted_extensions = _usage_and_name_extensions(wanted.usages, wanted.dns_names, wanted.ip_addresses)
    if csr.subject != subject(wanted.common_name, wanted.organizations):
        return False
    return [extension.value for extension in csr.extensions] == wanted_extensions


def subject(common_name: str, organizations: Iterable[str] = ()) -> x509.Name:
    attributes = [x509.NameAttribute(NameOID.ORGANIZATION_NAME, organization) for organization in organizations]
    # Kubernetes' names may be longer than RFC 5280's 64 characters ("system:node:" and a host name), and Go reads them.
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        return x509.Name([*attributes, x509.NameAttribute(NameOID.COMMON_NAME, common_name, _validate=False)])


def load_csr(request: str) -> x509.CertificateSigningRequest:
    """Parse a PEM CSR and verify its signature. Raises InvalidInput, also for a weak key."""
    try:
        csr = x509.load_pem_x509_csr(request.encode())
        _require_strong(csr.public_key())
        is_signature_valid = csr.is_signature_valid
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm, x509.InvalidVersion) as error:
        raise InvalidInput(f"invalid CSR: {error}") from error
    if not is_signature_valid:
        raise InvalidInput("invalid CSR: the signature does not verify")
    return csr


def _require_strong(key: object) -> None:
    """Raise InvalidInput unless a public key has at least 112 bits of security and Go's TLS accepts it."""
    if isinstance(key, rsa.RSAPublicKey):
        exponent = key.public_numbers().e
        is_strong = 2048 <= key.key_size <= 8192 and _USUAL_RSA_EXPONENT <= exponent < 2**31
        key_type = f"RSA-{key.key_size}"
        if exponent != _USUAL_RSA_EXPONENT:
            key_type += " with an unusual exponent"
    elif isinstance(key, ec.EllipticCurvePublicKey):
        is_strong = isinstance(key.curve, ec.SECP256R1 | ec.SECP384R1 | ec.SECP521R1)
        key_type = f"ECDSA on {key.curve.name}"
    else:
        is_strong = isinstance(key, ed25519.Ed25519PublicKey)
        key_type = type(key).__name__.removesuffix("PublicKey")
    if not is_strong:
        raise InvalidInput(
            f"invalid CSR: its key is {key_type}, "
            "expected RSA-2048 to RSA-8192, ECDSA P-256, P-384 or P-521, or Ed25519",
            "generate a new key, and create the CSR again",
        )


def _builder(
    public_key: Any,
    *,
    name: x509.Name,
    issuer: x509.Name,
    start: datetime.datetime,
    end: datetime.datetime,
    is_ca: bool,
) -> x509.CertificateBuilder:
    """Return an unsigned certificate with the fields and extensions that all of our certificates have."""
    usage = x509.KeyUsage(
        digital_signature=True,
        key_encipherment=True,
        key_cert_sign=is_ca,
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
        .public_key(public_key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(start)
        .not_valid_after(end)
        .add_extension(usage, critical=True)
        .add_extension(x509.BasicConstraints(ca=is_ca, path_length=None), critical=True)
    )


def _sign_to_pem(builder: x509.CertificateBuilder, key: Any) -> str:
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()


def issued_names(pem: bytes, ca: bytes) -> tuple[str, ...] | None:
    """Return a certificate's DNS names, in lower case, and IP addresses. Return None unless `ca` has signed it."""
    try:
        certificate = x509.load_pem_x509_certificate(pem)
        certificate.verify_directly_issued_by(x509.load_pem_x509_certificate(ca))
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return ()
    except ValueError, TypeError, InvalidSignature:
        return None
    dns_names = names.get_values_for_type(x509.DNSName)
    addresses = names.get_values_for_type(x509.IPAddress)
    return tuple(str(name).lower() for name in (*dns_names, *addresses))
