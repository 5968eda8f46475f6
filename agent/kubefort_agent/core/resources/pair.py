"""Cache a certificate and its key in one file, so that a later interrupted write cannot lose the pair."""

import hashlib
import time
from pathlib import Path
from typing import NamedTuple

from kubefort.errors import KubefortError, Unavailable
from kubefort.kubeadm.certificates import CA_FILES, Certificate
from kubefort.model.document import decode, encode
from kubefort.system import file_status, files, log

from kubefort_agent.core.resources.secret import CACHE_DIRECTORY
from kubefort_agent.system import Host, pki

CERTIFICATES = CACHE_DIRECTORY / "certificates"
HOUR_NS = 3_600_000_000_000
CLOCK_STEP_NS = 10_000_000_000
_MTIME_IN_FINGERPRINT = 2

LOCAL_SIGNING_THRESHOLD = 0.02
"""Below this fraction of its lifetime (a week of a year), a certificate is signed locally if that is possible."""

_log = log.get("certificates")


class PemPair(NamedTuple):
    certificate: bytes
    key: bytes


def stored_pair(certificate: Certificate) -> Path:
    return CERTIFICATES / f"{certificate.name}.pem"


async def valid_pair(host: Host, wanted: Certificate, algorithm: str, ca: bytes) -> PemPair:
    """Return a valid certificate and key (PEM): the cached pair, or a new pair that is cached before it is used.

    The key is generated here, and the coordinator signs the CSR. If the coordinator is unreachable, this host signs the
    CSR itself, provided that it has the CA key and the cached certificate is missing, invalid or about to expire. A
    control plane that was off for a year can therefore recover by itself.

    Raises:
        Unavailable: Neither the coordinator nor this host can sign.
        KubefortError: The signed certificate does not match `wanted`.
    """
    cache_file = host.path(stored_pair(wanted))
    try:
        cached_pem = cache_file.read_bytes()  # the certificate, followed by its key
    except FileNotFoundError:
        cached_pem = None
    # The cached file is passed twice: as the certificate and as the key.
    if cached_pem and not pki.faults(cached_pem, cached_pem, ca, wanted):
        key_start = cached_pem.rfind(b"-----BEGIN ")
        return PemPair(certificate=cached_pem[:key_start], key=cached_pem[key_start:])

    # An external CA may take days to sign, so the CSR must stay the same between attempts.
    wanted_digest = hashlib.sha256(repr(wanted).encode()).hexdigest()[:8]
    pending_csr_file = cache_file.with_suffix(f".{wanted_digest}.request")
    key, csr = await _load_or_create_csr(pending_csr_file, wanted, algorithm)
    try:
        certificate = (await host.source.sign(wanted.name, csr)).encode()
    except Unavailable as error:
        ca_key_file = host.path(CA_FILES[wanted.ca].with_suffix(".key"))
        can_sign_locally = file_status.exists(ca_key_file)
        if not can_sign_locally or _can_wait_for_coordinator(cached_pem, ca, wanted):
            if not file_status.exists(pending_csr_file):
                _write_to_cache(host, pending_csr_file, encode((key, csr)))
            raise
        _log.warning("signed a certificate locally", certificate=wanted.name, reason=error.message)
        certificate = (await pki.sign(csr, ca, ca_key_file.read_bytes(), wanted)).encode()

    faults = pki.faults(certificate, key, ca, wanted)
    if faults:
        files.remove(pending_csr_file)  # the next attempt creates a new CSR
        raise KubefortError(
            f"the newly signed certificate {wanted.name} is unusable: {'; '.join(faults)}",
            "run `timedatectl` on this host and on the coordinator, and compare the clocks",
        )
    _write_to_cache(host, cache_file, certificate + key)
    for obsolete_file in cache_file.parent.glob(f"{cache_file.stem}.*.request"):
        files.remove(obsolete_file)
    return PemPair(certificate, key)


async def _load_or_create_csr(pending_file: Path, wanted: Certificate, algorithm: str) -> tuple[bytes, str]:
    """Return a key and its CSR: those that an earlier attempt saved in `pending_file`, or else new ones."""
    if file_status.exists(pending_file) and files.is_torn(pending_file.read_bytes()):
        files.remove(pending_file)
    if file_status.exists(pending_file):
        return decode(pending_file.read_bytes(), tuple[bytes, str], str(pending_file))
    return await pki.key_and_request(wanted, algorithm)


def _can_wait_for_coordinator(cached_pem: bytes | None, ca: bytes, wanted: Certificate) -> bool:
    """Return whether the cached certificate is valid, and has more than LOCAL_SIGNING_THRESHOLD of its life left."""
    if not cached_pem:
        return False
    return not pki.faults(cached_pem, cached_pem, ca, wanted, share=LOCAL_SIGNING_THRESHOLD)


def _write_to_cache(host: Host, file: Path, content: bytes) -> None:
    files.make_directory(host.path(CACHE_DIRECTORY), 0o700)
    files.write(file, content, 0o600)


def check_period(fingerprint: tuple[int, ...] | None) -> tuple[int, int]:
    """Return a value that changes when a certificate must be checked again: every hour, and when the clock is set.

    The hour is offset by the file's mtime, so that hosts do not check certificates at the same time.
    """
    now_ns = time.time_ns()
    mtime_ns = fingerprint[_MTIME_IN_FINGERPRINT] if fingerprint else 0
    hour = (now_ns + mtime_ns) // HOUR_NS
    # The difference between the two clocks changes when the wall clock is set.
    clock_offset = (now_ns - time.monotonic_ns()) // CLOCK_STEP_NS
    return hour, clock_offset
