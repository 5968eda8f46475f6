"""Cache a certificate and its key in one file, so that a later interrupted write cannot lose the pair."""

from __future__ import annotations

import hashlib
import time
from pathlib import Path

from kubefort.errors import KubefortError, Unavailable
from kubefort.kubeadm.certificates import CA_FILES, Certificate
from kubefort.model.document import decode, encode
from kubefort.system import files, log

from kubefort_agent.core.resources.secret import CACHE_DIRECTORY
from kubefort_agent.system import Host

CERTIFICATES = CACHE_DIRECTORY / "certificates"
HOUR_NS = 3_600_000_000_000
CLOCK_STEP_NS = 10_000_000_000

LOCAL_SIGNING_THRESHOLD = 0.02
"""Below this fraction of its lifetime (a week of a year), a certificate is signed locally if that is possible."""

_log = log.get("certificates")


def stored_pair(certificate: Certificate) -> Path:
    return CERTIFICATES / f"{certificate.name}.pem"


async def valid_pair(host: Host, wanted: Certificate, algorithm: str, ca: bytes) -> tuple[bytes, bytes]:
    """Return a valid certificate and key (PEM): the cached pair, or a new pair that is cached before it is used.

    The key is generated here, and the coordinator signs the CSR. If the coordinator is unreachable, this host signs the
    CSR itself, provided that it has the CA key and the cached certificate is missing, invalid or about to expire. A
    control plane that was off for a year can therefore recover by itself.

    Raises:
        Unavailable: Neither the coordinator nor this host can sign.
        KubefortError: The signed certificate does not match `wanted`.
    """
    cached = host.path(stored_pair(wanted))
    try:
        pem = cached.read_bytes()
    except FileNotFoundError:
        pem = b""
    if pem and not await host.pki.faults(pem, pem, ca, wanted):
        middle = pem.rfind(b"-----BEGIN ")
        return pem[:middle], pem[middle:]
    # An external CA may take days to sign, so the CSR must stay the same between attempts.
    pending = cached.with_suffix(f".{hashlib.sha256(repr(wanted).encode()).hexdigest()[:8]}.request")
    if pending.exists() and files.is_torn(pending.read_bytes()):
        files.remove(pending)
    if pending.exists():
        key, request = decode(pending.read_bytes(), tuple[bytes, str], str(pending))
    else:
        key, request = await host.pki.key_and_request(wanted, algorithm)
    try:
        signed = (await host.source.sign(wanted.name, request)).encode()
    except Unavailable as error:
        ca_key = host.path(CA_FILES[wanted.ca].with_suffix(".key"))
        if not ca_key.exists() or (
            pem and not await host.pki.faults(pem, pem, ca, wanted, share=LOCAL_SIGNING_THRESHOLD)
        ):
            if not pending.exists():
                files.make_directory(host.path(CACHE_DIRECTORY), 0o700)
                files.write(pending, encode((key, request)), 0o600)
            raise
        _log.warning("signed a certificate locally", certificate=wanted.name, reason=error.message)
        signed = (await host.pki.sign(request, ca, ca_key.read_bytes(), wanted)).encode()
    faults = await host.pki.faults(signed, key, ca, wanted)
    if faults:
        files.remove(pending)  # the next attempt creates a new CSR
        raise KubefortError(
            f"the newly signed certificate {wanted.name} is unusable: {'; '.join(faults)}",
            "run `timedatectl` on this host and on the coordinator, and compare the clocks",
        )
    files.make_directory(host.path(CACHE_DIRECTORY), 0o700)
    files.write(cached, signed + key, 0o600)
    for obsolete in cached.parent.glob(f"{cached.stem}.*.request"):
        files.remove(obsolete)
    return signed, key


def check_period(fingerprint: tuple[int, ...] | None) -> tuple[int, int]:
    """Return a value that changes when a certificate must be checked again: every hour, and when the clock is set.

    The hour is offset by the file's mtime, so that hosts do not check certificates at the same time.
    """
    now = time.time_ns()
    return (now + (fingerprint[2] if fingerprint else 0)) // HOUR_NS, (now - time.monotonic_ns()) // CLOCK_STEP_NS
