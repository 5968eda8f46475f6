"""Renew the agent's client certificate automatically when less than a third of its lifetime remains."""

from __future__ import annotations

import asyncio
from pathlib import Path

from kubefort.errors import KubefortError
from kubefort.system import log
from kubefort.system.retry import backoff

from kubefort_agent.service.coordinator_client import CoordinatorClient
from kubefort_agent.service.identity import RENEW_BELOW, common_name, lifetime_remaining

POLL_INTERVAL_S = 3600.0

_log = log.get("identity")


async def keep_valid(directory: Path, source: CoordinatorClient) -> None:
    """Check and renew until cancelled. Failures are retried soon: the first check runs before the agent connects."""
    pauses = backoff(2.0, POLL_INTERVAL_S)
    while True:
        try:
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
    from kubefort.pki.identity import Identity, new_csr
    from kubefort.system import files

    identity = Identity.load(directory)
    certificate = await source.renew(new_csr(identity.key, common_name(directory / "tls.crt")))
    files.write(directory / "tls.crt", certificate, 0o600)
    _log.info("client certificate renewed", lifetime_remaining=lifetime_remaining(directory / "tls.crt"))
