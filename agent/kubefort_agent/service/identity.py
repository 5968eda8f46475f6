"""Read the name and remaining lifetime of the agent's client certificate.

Uses only the standard library, because these checks run for the agent's whole lifetime.
"""

from __future__ import annotations

import functools
import ssl
import time
from pathlib import Path
from typing import Any

from kubefort.errors import InvalidInput
from kubefort.pki.enrolment_state import readmission_hint

from kubefort_agent.host.digest import fingerprint

RENEW_BELOW = 1 / 3


def _decode(certificate: Path) -> dict[str, Any]:
    return _read(certificate, fingerprint(certificate))


@functools.lru_cache(2)
def _read(certificate: Path, _: object) -> dict[str, Any]:
    """Parse the certificate. The second argument is the file's fingerprint, which invalidates the cache."""
    try:
        return dict(ssl._ssl._test_decode_cert(str(certificate)))  # type: ignore[attr-defined]
    except (ssl.SSLError, OSError) as error:
        raise InvalidInput(
            f"{certificate} is not a certificate: {error}", "run `kfctl join` to join this host again"
        ) from error


def common_name(certificate: Path) -> str:
    """Return the CN of the certificate in a PEM file, which is the host's name in the fleet."""
    subject = _decode(certificate).get("subject", ())
    return next((value for rdn in subject for name, value in rdn if name == "commonName"), "")


def validity_error(certificate: Path) -> str:
    """Return "" if the certificate is valid, or else a message with a hint that it is expired or unreadable."""
    try:
        if lifetime_remaining(certificate) > 0:
            return ""
    except InvalidInput as error:
        return str(error)
    not_after, hint = _decode(certificate)["notAfter"], readmission_hint(common_name(certificate))
    return f"this host's client certificate expired at {not_after}: {hint}"


def lifetime_remaining(certificate: Path) -> float:
    """Return the fraction of the certificate's lifetime that remains: 1 when new, 0 or less when expired."""
    fields = _decode(certificate)
    not_before, not_after = ssl.cert_time_to_seconds(fields["notBefore"]), ssl.cert_time_to_seconds(fields["notAfter"])
    return (not_after - time.time()) / max(not_after - not_before, 1.0)
