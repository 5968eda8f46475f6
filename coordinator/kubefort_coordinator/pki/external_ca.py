"""Certificate authorities that are not ours: read from files, and asked to sign where their key stays outside.

As in kubeadm's external CA mode, but keys are made where they are used, and only requests and certificates travel.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import serialization
from kubefort.errors import InvalidInput, Refused, Unavailable
from kubefort.kubeadm.certificates import Certificate
from kubefort.model.cluster import ProvidedCA
from kubefort.model.overview import SigningRequest
from kubefort.pki import identity
from kubefort.pki.ca import CertificateAuthority, csr_matches, load_csr

from kubefort_coordinator.state.records import CSRRecord, Records

HINT = "`kfctl certs csr --output-dir FOLDER`, have them signed, then `kfctl certs import FILE...`"


def read(given: ProvidedCA) -> CertificateAuthority:
    """Raises InvalidInput where the files are not those of an authority that all our clients can trust."""
    hint = "see `certificateAuthorities` in docs/reference/cluster-yaml.md"
    try:
        chain = x509.load_pem_x509_certificates(Path(given.cert_file).read_bytes())
        key = Path(given.key_file).read_text() if given.key_file else ""
        private = serialization.load_pem_private_key(key.encode(), None) if given.key_file else None
    except OSError as error:
        raise InvalidInput(f"{error.filename}: {error.strerror}", "name a file on the coordinator's host") from error
    except (ValueError, TypeError) as error:
        raise InvalidInput(f"{given.cert_file} or its key is no PEM, or has a passphrase", hint) from error
    constraints = _extension(chain[0], x509.BasicConstraints)
    if constraints is None or not constraints.ca:
        raise InvalidInput(f"{given.cert_file} is no authority's certificate: it lacks CA:TRUE", hint)
    if not all(map(_signed_by, chain, (*chain[1:], chain[-1]))):
        raise InvalidInput(f"{given.cert_file} must have the signer first, then its chain up to the root", hint)
    if private is not None and private.public_key() != chain[0].public_key():
        raise InvalidInput(f"{given.key_file} is not the key of {given.cert_file}", hint)
    if private is not None and len(chain) > 1:
        raise InvalidInput(f"{given.cert_file} is a chain, and Kubernetes signs with none: leave keyFile out", hint)
    return CertificateAuthority("".join(map(pem, chain)), key)


def pem(certificate: x509.Certificate) -> str:
    return certificate.public_bytes(serialization.Encoding.PEM).decode()


def request_certificate(records: Records, host: str, wanted: Certificate, request: str) -> str:
    """The certificate for a request. Raises Unavailable while it waits, Refused where it asks for more than `wanted`:
    whoever signs outside may rely on that."""
    name = ".".join(filter(None, (host, wanted.name.replace("/", "-"))))
    if not csr_matches(request, wanted):
        raise Refused(f"the request for {name} has other names or purposes than that certificate may have")
    known = records.csr(name)
    if known is None or load_csr(known.request.csr).public_key() != load_csr(request).public_key():
        known = CSRRecord(host, SigningRequest(name, wanted.ca, request))
        records.put_csr(known)
    if not known.certificate:
        raise Unavailable(f"a signature of the external CA is needed for {name} (`kfctl certs csr`)", HINT)
    return known.certificate


def pending_csrs(records: Records) -> tuple[SigningRequest, ...]:
    """What is to be signed now. Hosts ask anew in a certificate's last third; the coordinator's request stays."""
    return tuple(
        each.request
        for each in records.csrs()
        if not each.certificate
        or (not each.host and identity.Identity("", each.certificate, "").lifetime_remaining < 1 / 3)
    )


def validation_error(found: x509.Certificate, request: str, ca: str, now: float) -> str:
    """Why a certificate is no answer to a request for its key, "" where it is one."""
    asked, signer = load_csr(request), identity.load_certificate(ca)
    begins, ends = found.not_valid_before_utc, found.not_valid_after_utc
    if not _signed_by(found, signer):
        return f"is not signed by {signer.subject.rfc4514_string()}"
    if identity.subject_names(found) != identity.subject_names(asked):
        return f"is for {found.subject.rfc4514_string()}, wanted {asked.subject.rfc4514_string()}"
    names, usages = (
        [{*(_extension(each, kind) or ())} for each in (found, asked)]
        for kind in (x509.SubjectAlternativeName, x509.ExtendedKeyUsage)
    )
    if names[0] != names[1] or not usages[0] >= usages[1]:
        return "has not the subjectAltName and extendedKeyUsage of its request (openssl: -copy_extensions copy)"
    if not begins.timestamp() <= now < ends.timestamp():
        return f"is good from {begins:%Y-%m-%d %H:%M} to {ends:%Y-%m-%d %H:%M} UTC, and not now"
    return ""


def _signed_by(certificate: x509.Certificate, signer: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(signer)
    except (ValueError, TypeError, InvalidSignature):
        return False
    return True


def _extension(holder: Any, kind: type[x509.ExtensionType]) -> Any:
    return next((each.value for each in holder.extensions if isinstance(each.value, kind)), None)
