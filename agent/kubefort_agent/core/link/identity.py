"""Check the agent's client certificate, and renew it in the last third of its lifetime or when the fleet CA changes.

The checks use only the standard library, because they run for the agent's whole lifetime.
"""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import ssl
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

from kubefort.errors import InvalidInput, KubefortError
from kubefort.pki.enrolment_state import readmission_hint, unless_clock_is_wrong
from kubefort.pki.identity import PENDING, Identity, new_csr, new_key
from kubefort.system import files, log, paths
from kubefort.system.retry import backoff

from kubefort_agent.core.link.coordinator_client import CoordinatorClient
from kubefort_agent.core.watchers.watcher import HostWatcher
from kubefort_agent.system.fingerprint import fingerprint

if TYPE_CHECKING:
    from kubefort.v1.fleet_pb2 import Trust

RENEW_BELOW = 1 / 3
LIFETIME_S = 365 * 86400.0
"""The lifetime of a client certificate. Its validity period is longer, because it starts in 1970."""

_log = log.get("identity")


def _decode(certificate: Path) -> dict[str, Any]:
    return _read(certificate, fingerprint(certificate))


@functools.lru_cache(2)
def _read(certificate: Path, _: object) -> dict[str, Any]:
    """Parse the certificate. The second argument is the file's fingerprint, which invalidates the cache."""
    try:
        return dict(ssl._ssl._test_decode_cert(str(certificate)))  # type: ignore[attr-defined]
    except (ssl.SSLError, OSError) as error:
        raise InvalidInput(f"{certificate} is not a certificate: {error}", readmission_hint("HOST")) from error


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
    not_after = _decode(certificate)["notAfter"]
    hint = readmission_hint(common_name(certificate))
    return f"this host's client certificate expired at {not_after}: {unless_clock_is_wrong(hint)}"


def lifetime_remaining(certificate: Path) -> float:
    """Return the fraction of the certificate's lifetime that remains: 1 when new, 0 or less when expired."""
    fields = _decode(certificate)
    not_before = ssl.cert_time_to_seconds(fields["notBefore"])
    not_after = ssl.cert_time_to_seconds(fields["notAfter"])
    return min(1.0, (not_after - time.time()) / min(max(not_after - not_before, 1.0), LIFETIME_S))


class IdentityWatcher(HostWatcher):
    """Renews the client certificate. It writes on the link's event loop, so never at the same time as `follow`."""

    name = "client-certificate"
    interval_s = 3600.0
    repairs = True

    async def check(self) -> None:
        directory = self._host.path(paths.IDENTITY)
        source = self._host.source
        assert isinstance(source, CoordinatorClient)
        if (directory / PENDING).exists():
            await source.on_stream_loop(_finish_interrupted_change(directory))
        is_connected = source.is_connected
        self.interval_s = IdentityWatcher.interval_s if is_connected else 2.0
        if is_connected and lifetime_remaining(directory / "tls.crt") < RENEW_BELOW:
            await source.on_stream_loop(renew(directory, source))


async def _finish_interrupted_change(directory: Path) -> None:
    Identity.load(directory).save(directory)


async def renew(directory: Path, source: CoordinatorClient) -> None:
    """Renew the certificate for the existing key. Only one file changes, so a crash leaves a matching pair."""
    identity = Identity.load(directory)
    certificate = await source.renew(new_csr(identity.key, common_name(directory / "tls.crt")))
    if Identity.load(directory).key == identity.key:  # `follow` may have replaced it meanwhile
        files.write(directory / "tls.crt", certificate, 0o600)
    _log.info("client certificate renewed", lifetime_remaining=lifetime_remaining(directory / "tls.crt"))


async def follow(directory: Path, source: CoordinatorClient, trust: Trust) -> None:
    """Save the CAs that the coordinator sent, with a certificate for a new key if it asks. Retries until cancelled."""
    key = new_key() if trust.new_key else ""
    pauses = backoff(1.0, 60.0)
    while True:
        try:
            if key:
                certificate = await source.renew(new_csr(key, common_name(directory / "tls.crt")))
                Identity(key, certificate, trust.ca).replace(directory)
            else:
                dataclasses.replace(Identity.load(directory), ca=trust.ca).replace(directory)
        except (KubefortError, OSError) as error:
            _log.warning("cannot follow the rotation of the fleet CA", error=str(error))
            await asyncio.sleep(next(pauses))
        else:
            _log.info("trusted fleet CAs changed", new_key=trust.new_key)
            return
