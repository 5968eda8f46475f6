"""CAs that the operator provides: load them from files, and collect CSRs for a CA whose key is kept elsewhere.

This is like kubeadm's external CA mode, but each key is generated on the host that uses it and never leaves it.
"""

from __future__ import annotations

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

from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import CSRRecord

HINT = "run `kfctl certs csr --output-dir DIR`, have the CSRs signed, then run `kfctl certs import FILE...`"


def read(given: ProvidedCA) -> CertificateAuthority:
    """Load a provided CA. Raises InvalidInput unless the files hold a CA that all cluster clients can trust."""
    hint = "see `certificateAuthorities` in docs/reference/cluster-yaml.md"
    try:
        chain = x509.load_pem_x509_certificates(Path(given.cert_file).read_bytes())
        key = Path(given.key_file).read_text() if given.key_file else ""
        private = serialization.load_pem_private_key(key.encode(), None) if given.key_file else None
    except OSError as error:
        raise InvalidInput(f"{error.filename}: {error.strerror}", "specify a file on the coordinator host") from error
    except (ValueError, TypeError) as error:
        raise InvalidInput(f"{given.cert_file} or its key is not valid PEM, or has a passphrase", hint) from error
    constraints = _extension(chain[0], x509.BasicConstraints)
    if constraints is None or not constraints.ca:
        raise InvalidInput(f"{given.cert_file} is not a CA certificate: it lacks CA:TRUE", hint)
    if not all(map(_signed_by, chain, (*chain[1:], chain[-1]))):
        raise InvalidInput(f"{given.cert_file} must list the signing CA first, then its chain up to the root", hint)
    if private is not None and private.public_key() != chain[0].public_key():
        raise InvalidInput(f"{given.key_file} does not match the certificate in {given.cert_file}", hint)
    if private is not None and len(chain) > 1:
        raise InvalidInput(f"{given.cert_file} is a chain, which Kubernetes cannot sign with: omit keyFile", hint)
    return CertificateAuthority("".join(map(pem, chain)), key)


def pem(certificate: x509.Certificate) -> str:
    return certificate.public_bytes(serialization.Encoding.PEM).decode()


def request_certificate(records: Records, host: str, wanted: Certificate, request: str) -> str:
    """Record a CSR, and return its certificate once that has been imported. Until then, raise Unavailable.

    Raises Refused if the CSR does not match `wanted`. The external signer may rely on this check.
    """
    name = ".".join(filter(None, (host, wanted.name.replace("/", "-"))))
    if not csr_matches(request, wanted):
        raise Refused(f"the CSR for {name} requests names or key usages that this certificate may not have")
    known = records.csr(name)
    if known is None or load_csr(known.request.csr).public_key() != load_csr(request).public_key():
        known = CSRRecord(host, SigningRequest(name, wanted.ca, request))
        records.put_csr(known)
    if not known.certificate:
        raise Unavailable(f"the external CA must sign the CSR for {name} (`kfctl certs csr`)", HINT)
    return known.certificate


def pending_csrs(records: Records) -> tuple[SigningRequest, ...]:
    """Return the CSRs to sign now.

    A host sends a new CSR in the last third of a certificate's lifetime. The coordinator reuses its stored CSR.
    """
    return tuple(
        csr.request
        for csr in records.csrs()
        if not csr.certificate
        or (not csr.host and identity.Identity("", csr.certificate, "").lifetime_remaining < 1 / 3)
    )


def validation_error(found: x509.Certificate, request: str, ca: str, now: float) -> str:
    """Return why a certificate does not satisfy the CSR for its key, or "" if it does."""
    csr = load_csr(request)
    signer = identity.load_certificate(ca)
    start = found.not_valid_before_utc
    end = found.not_valid_after_utc
    if not _signed_by(found, signer):
        return f"is not signed by {signer.subject.rfc4514_string()}"
    if identity.subject_names(found) != identity.subject_names(csr):
        return f"has the subject {found.subject.rfc4514_string()} (expected {csr.subject.rfc4514_string()})"
    names, usages = (
        [set(_extension(each, kind) or ()) for each in (found, csr)]
        for kind in (x509.SubjectAlternativeName, x509.ExtendedKeyUsage)
    )
    if names[0] != names[1] or not usages[0] >= usages[1]:
        return "lacks the subjectAltName or extendedKeyUsage of its CSR (with openssl, use -copy_extensions copy)"
    if not start.timestamp() <= now < end.timestamp():
        return f"is expired or not yet valid (valid from {start:%Y-%m-%d %H:%M} to {end:%Y-%m-%d %H:%M} UTC)"
    return ""


def _signed_by(certificate: x509.Certificate, signer: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(signer)
    except (ValueError, TypeError, InvalidSignature):
        return False
    return True


def _extension(holder: Any, kind: type[x509.ExtensionType]) -> Any:
    return next((extension.value for extension in holder.extensions if isinstance(extension.value, kind)), None)
