"""CAs that the operator provides: load them from files, and collect CSRs for a CA whose key is kept elsewhere.

This is like kubeadm's external CA mode, but each key is generated on the host that uses it and never leaves it.
"""

from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import serialization
from kubefort.errors import InvalidInput, Refused, Unavailable
from kubefort.kubeadm.certificates import Certificate
from kubefort.model.reports.overview import SigningRequest
from kubefort.model.settings.cluster import ProvidedCA
from kubefort.pki import identity
from kubefort.pki.ca import CertificateAuthority, csr_matches, load_csr
from kubefort.system import user_files

from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import CSRRecord

HINT = "run `kfctl certs csr --output-dir DIR`, have the CSRs signed, then run `kfctl certs import FILE...`"
_RENEW_BELOW = 1 / 3
"""The part of a certificate's lifetime that remains when its renewal is due."""


def read(given: ProvidedCA) -> CertificateAuthority:
    """Load a provided CA. Raises InvalidInput unless the files hold a CA that all cluster clients can trust."""
    hint = "see `certificateAuthorities` in the output of `kfctl config print-defaults`"
    where = "specify a file on the coordinator host"
    certificates = user_files.read_text(Path(given.cert_file), hint=where)
    key = user_files.read_text(Path(given.key_file), hint=where) if given.key_file else ""
    try:
        chain = x509.load_pem_x509_certificates(certificates.encode())
        private_key = serialization.load_pem_private_key(key.encode(), None) if given.key_file else None
    except (ValueError, TypeError) as error:
        raise InvalidInput(f"{given.cert_file} or its key is not valid PEM, or has a passphrase", hint) from error
    signing_ca = chain[0]  # any further certificates lead up to the root
    constraints = _extension(signing_ca, x509.BasicConstraints)
    if constraints is None or not constraints.ca:
        raise InvalidInput(f"{given.cert_file} is not a CA certificate: it lacks CA:TRUE", hint)
    if not _is_complete_chain(chain):
        raise InvalidInput(f"{given.cert_file} must list the signing CA first, then its chain up to the root", hint)
    if private_key is not None and private_key.public_key() != signing_ca.public_key():
        raise InvalidInput(f"{given.key_file} does not match the certificate in {given.cert_file}", hint)
    if private_key is not None and len(chain) > 1:
        raise InvalidInput(f"{given.cert_file} is a chain, which Kubernetes cannot sign with: omit keyFile", hint)
    return CertificateAuthority("".join(map(pem, chain)), key)


def _is_complete_chain(chain: list[x509.Certificate]) -> bool:
    """Return whether each certificate is signed by the next one, and the last one by itself."""
    root = chain[-1]
    signers = [*chain[1:], root]
    return all(_signed_by(certificate, signer) for certificate, signer in zip(chain, signers, strict=True))


def pem(certificate: x509.Certificate) -> str:
    return certificate.public_bytes(serialization.Encoding.PEM).decode()


def request_certificate(records: Records, host: str, wanted: Certificate, request: str) -> str:
    """Record the CSR `request`, and return its certificate once that has been imported. Until then, raise Unavailable.

    `host` is "" for the coordinator itself, as in CSRRecord.
    Raises Refused if the CSR does not match `wanted`. The external signer may rely on this check.
    """
    name = wanted.name.replace("/", "-")
    if host:
        name = f"{host}.{name}"
    if not csr_matches(request, wanted):
        raise Refused(f"the CSR for {name} requests names or key usages that this certificate may not have")
    record = records.csr(name)
    if record is None or not _have_same_key(record.request.csr, request):
        record = CSRRecord(host, SigningRequest(name, wanted.ca, request))
        records.put_csr(record)
    if not record.certificate:
        raise Unavailable(f"the external CA must sign the CSR for {name} (`kfctl certs csr`)", HINT)
    return record.certificate


def _have_same_key(old_csr: str, new_csr: str) -> bool:
    return load_csr(old_csr).public_key() == load_csr(new_csr).public_key()


def pending_csrs(records: Records) -> tuple[SigningRequest, ...]:
    """Return the CSRs to sign now."""
    return tuple(record.request for record in records.csrs() if _needs_signing(record))


def _needs_signing(record: CSRRecord) -> bool:
    if not record.certificate:
        return True
    # A host sends a new CSR when its renewal is due. The coordinator reuses its stored CSR.
    if record.host:
        return False
    return identity.Identity(key="", certificate=record.certificate, ca="").lifetime_remaining < _RENEW_BELOW


def validation_error(certificate: x509.Certificate, request: str, ca: str, now: float) -> str | None:
    """Return why a certificate does not satisfy `request`, the CSR for its key, or None if it does."""
    csr = load_csr(request)
    signer = identity.load_certificate(ca)
    start = certificate.not_valid_before_utc
    end = certificate.not_valid_after_utc
    if not _signed_by(certificate, signer):
        return f"is not signed by {signer.subject.rfc4514_string()}"
    if identity.subject_names(certificate) != identity.subject_names(csr):
        return f"has the subject {certificate.subject.rfc4514_string()} (expected {csr.subject.rfc4514_string()})"
    has_same_names = _alternative_names(certificate) == _alternative_names(csr)
    has_all_usages = _key_usages(certificate).issuperset(_key_usages(csr))
    if not has_same_names or not has_all_usages:
        return "lacks the subjectAltName or extendedKeyUsage of its CSR (with openssl, use -copy_extensions copy)"
    if not start.timestamp() <= now < end.timestamp():
        return f"is expired or not yet valid (valid from {start:%Y-%m-%d %H:%M} to {end:%Y-%m-%d %H:%M} UTC)"
    return None


def _alternative_names(holder: x509.Certificate | x509.CertificateSigningRequest) -> set[x509.GeneralName]:
    return set(_extension(holder, x509.SubjectAlternativeName) or ())


def _key_usages(holder: x509.Certificate | x509.CertificateSigningRequest) -> set[x509.ObjectIdentifier]:
    return set(_extension(holder, x509.ExtendedKeyUsage) or ())


def _signed_by(certificate: x509.Certificate, signer: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(signer)
    except ValueError, TypeError, InvalidSignature:
        return False
    return True


def _extension(holder: Any, kind: type[x509.ExtensionType]) -> Any:
    """Return the value of an extension of a certificate or a CSR, or None if it has no such extension."""
    return next((extension.value for extension in holder.extensions if isinstance(extension.value, kind)), None)
