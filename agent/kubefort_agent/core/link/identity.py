"""Check the agent's client certificate, and renew it in the last third of its lifetime or when the fleet CA changes.

The checks use only the standard library, because they run for the agent's whole lifetime.
"""

import asyncio
import dataclasses
import datetime
import functools
import ssl
import time
from pathlib import Path
from typing import Any

from kubefort.errors import InvalidInput, KubefortError
from kubefort.pki.enrolment_state import readmission_hint, unless_clock_is_wrong
from kubefort.pki.identity import AGENTS, PENDING, Identity, new_csr, new_key
from kubefort.system import file_status, files, log, paths
from kubefort.system.retry import backoff
from kubefort.v1.fleet_pb2 import Trust
lazy from kubefort.pki.ca import CertificateAuthority, issued_names

from kubefort_agent.core.link.coordinator_client import CoordinatorClient
from kubefort_agent.core.watchers.watcher import HostWatcher
from kubefort_agent.system.fingerprint import fingerprint

RENEW_BELOW = 1 / 3
"""The certificate is renewed when less than this fraction of its lifetime remains."""
DISCONNECTED_INTERVAL_S = 2.0
"""Seconds between checks while disconnected, so that a renewal follows soon after the next connection."""
LIFETIME_S = 365 * 86400.0
"""The lifetime of a client certificate. Its validity period is longer, because it starts in 1970."""
STOPGAP_LIFETIME = datetime.timedelta(days=1)
"""The lifetime of a certificate that this host signs itself."""
STOPGAP_MARK = "signed-locally"
"""A file next to such a certificate. The agent then renews the certificate as soon as it has connected, so that the
coordinator knows when it expires. The short lifetime does not ensure that, because the clock may have been ahead."""

_log = log.get("identity")


def _certificate_fields(certificate: Path) -> dict[str, Any]:
    return _parse_certificate(certificate, fingerprint(certificate))


@functools.lru_cache(2)
def _parse_certificate(certificate: Path, _: object) -> dict[str, Any]:
    """Parse the certificate. The second argument is the file's fingerprint, which invalidates the cache."""
    try:
        return dict(ssl._ssl._test_decode_cert(str(certificate)))  # type: ignore[attr-defined]
    except (ssl.SSLError, OSError) as error:
        raise InvalidInput(f"{certificate} is not a certificate: {error}", readmission_hint("HOST")) from error


def common_name(certificate: Path) -> str:
    """Return the CN of the certificate in a PEM file, which is the host's name in the fleet."""
    for relative_name in _certificate_fields(certificate).get("subject", ()):
        for attribute, value in relative_name:
            if attribute == "commonName":
                return str(value)
    return ""


def validity_error(certificate: Path) -> str | None:
    """Return a message with a hint if the certificate is expired or unreadable, or None if it is valid."""
    try:
        if lifetime_remaining(certificate) > 0:
            return None
    except InvalidInput as error:
        return str(error)
    not_after = _certificate_fields(certificate)["notAfter"]
    hint = readmission_hint(common_name(certificate))
    return f"this host's client certificate expired at {not_after}: {unless_clock_is_wrong(hint)}"


def lifetime_remaining(certificate: Path) -> float:
    """Return the fraction of the certificate's lifetime that remains: 1 when new, 0 or less when expired."""
    fields = _certificate_fields(certificate)
    not_before = ssl.cert_time_to_seconds(fields["notBefore"])
    not_after = ssl.cert_time_to_seconds(fields["notAfter"])
    validity_s = max(not_after - not_before, 1.0)
    lifetime_s = min(validity_s, LIFETIME_S)
    return min(1.0, (not_after - time.time()) / lifetime_s)


class IdentityWatcher(HostWatcher):
    """Renews the client certificate. It writes on the link's event loop, so never together with `apply_trust`."""

    name = "client-certificate"
    interval_s = 3600.0
    repairs = True

    async def check(self) -> None:
        directory = self._host.path(paths.IDENTITY)
        client = self._host.source
        assert isinstance(client, CoordinatorClient)
        if file_status.exists(directory / PENDING):
            await client.on_stream_loop(_finish_interrupted_change(directory))
        is_connected = client.is_connected
        self.interval_s = IdentityWatcher.interval_s if is_connected else DISCONNECTED_INTERVAL_S
        if is_connected and _is_renewal_due(directory):
            await client.on_stream_loop(renew(directory, client))
            files.remove(directory / STOPGAP_MARK)
        elif not is_connected and _has_expired(directory / "tls.crt"):
            await client.on_stream_loop(_sign_locally(directory, self._host.path(paths.COORDINATOR)))


def _is_renewal_due(directory: Path) -> bool:
    return file_status.exists(directory / STOPGAP_MARK) or lifetime_remaining(directory / "tls.crt") < RENEW_BELOW


def _has_expired(certificate: Path) -> bool:
    """Return whether a certificate has expired. One that is missing or damaged has not."""
    try:
        return lifetime_remaining(certificate) <= 0
    except InvalidInput:
        return False


async def _sign_locally(directory: Path, coordinator_directory: Path) -> None:
    """Replace an expired certificate, if this host runs a coordinator and therefore has the key of its issuer.

    That gives root here nothing new. The agent's key stays the same, so a revoked or removed host is still refused.
    """
    ca_files = sorted(coordinator_directory.glob(f"{paths.FLEET_CA}*.crt"))
    if not ca_files:
        return
    identity = Identity.load(directory)
    name = common_name(directory / "tls.crt")
    for ca_file in ca_files:
        is_issuer = issued_names(identity.certificate.encode(), ca_file.read_bytes()) is not None
        if not is_issuer:
            continue
        # An expired CA means that the clock is years ahead, or that no certificate of this CA would be accepted.
        if lifetime_remaining(ca_file) <= 0:
            return
        ca = CertificateAuthority(ca_file.read_text(), ca_file.with_suffix(".key").read_text(), from_epoch=True)
        certificate = ca.sign(new_csr(identity.key, name), name, (AGENTS,), lifetime=STOPGAP_LIFETIME)
        files.write(directory / STOPGAP_MARK, "", 0o600)
        files.write(directory / "tls.crt", certificate, 0o600)
        _log.warning("the client certificate had expired; signed a new one with this host's copy of the fleet CA")
        return


async def _finish_interrupted_change(directory: Path) -> None:
    """Complete a replacement of the key and the certificates that a crash interrupted."""
    Identity.load(directory).save(directory)


async def renew(directory: Path, client: CoordinatorClient) -> None:
    """Renew the certificate for the existing key. Only one file changes, so a crash leaves a matching pair."""
    identity = Identity.load(directory)
    certificate = await client.renew(new_csr(identity.key, common_name(directory / "tls.crt")))
    if Identity.load(directory).key == identity.key:  # `apply_trust` may have replaced it meanwhile
        files.write(directory / "tls.crt", certificate, 0o600)
    _log.info("client certificate renewed", lifetime_remaining=lifetime_remaining(directory / "tls.crt"))


async def apply_trust(directory: Path, client: CoordinatorClient, trust: Trust) -> None:
    """Save the CAs that the coordinator sent, with a certificate for a new key if it asks. Retries until cancelled."""
    key = new_key() if trust.new_key else None
    retry_delays = backoff(1.0, 60.0)
    while True:
        try:
            if key is None:
                identity = dataclasses.replace(Identity.load(directory), ca=trust.ca)
            else:
                certificate = await client.renew(new_csr(key, common_name(directory / "tls.crt")))
                identity = Identity(key, certificate, trust.ca)
            identity.replace(directory)
        except (KubefortError, OSError) as error:
            _log.warning("cannot follow the rotation of the fleet CA", error=str(error))
            await asyncio.sleep(next(retry_delays))
        else:
            _log.info("trusted fleet CAs changed", new_key=trust.new_key)
            return
