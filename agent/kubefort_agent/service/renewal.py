"""Renew the agent's client certificate when less than a third of its lifetime remains, or when the fleet CA changes."""

from __future__ import annotations

import asyncio
import dataclasses
from pathlib import Path
from typing import TYPE_CHECKING

from kubefort.errors import KubefortError
from kubefort.pki.identity import PENDING, Identity, new_csr, new_key
from kubefort.system import files, log
from kubefort.system.retry import backoff

from kubefort_agent.service.coordinator_client import CoordinatorClient
from kubefort_agent.service.identity import RENEW_BELOW, common_name, lifetime_remaining

if TYPE_CHECKING:
    from kubefort.v1.fleet_pb2 import Trust

POLL_INTERVAL_S = 3600.0

_log = log.get("identity")


async def keep_valid(directory: Path, source: CoordinatorClient) -> None:
    """Check and renew until cancelled. Failures are retried soon: the first check runs before the agent connects."""
    pauses = backoff(2.0, POLL_INTERVAL_S)
    while True:
        try:
            if (directory / PENDING).exists():  # `follow` was interrupted
                Identity.load(directory).save(directory)
            if lifetime_remaining(directory / "tls.crt") < RENEW_BELOW:
                await renew(directory, source)
        except (KubefortError, OSError) as error:
            _log.warning("cannot renew the client certificate", error=str(error))
            await asyncio.sleep(next(pauses))
        else:
            pauses = backoff(2.0, POLL_INTERVAL_S)
            await asyncio.sleep(POLL_INTERVAL_S)


async def renew(directory: Path, source: CoordinatorClient) -> None:
    """Renew the certificate for the existing key. Only one file changes, so a crash leaves a matching pair."""
    identity = Identity.load(directory)
    certificate = await source.renew(new_csr(identity.key, common_name(directory / "tls.crt")))
    if Identity.load(directory).key == identity.key:  # `follow` may have replaced it meanwhile
        files.write(directory / "tls.crt", certificate, 0o600)
    _log.info("client certificate renewed", lifetime_remaining=lifetime_remaining(directory / "tls.crt"))


async def follow(directory: Path, source: CoordinatorClient, trust: Trust) -> None:
    """Save the CAs that the coordinator sent, with a certificate for a new key if it asks. Retries until cancelled."""
    key, pauses = new_key() if trust.new_key else "", backoff(1.0, 60.0)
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
