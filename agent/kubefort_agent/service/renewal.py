"""The identity's certificate is renewed by itself when less than a third of its life is left."""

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
    """For ever: look, renew; a renewal that failed (at the first look, nobody is connected yet) is soon tried again."""
    pauses = backoff(2.0, POLL_INTERVAL_S)
    while True:
        try:
            if lifetime_remaining(directory / "tls.crt") < RENEW_BELOW:
                await renew(directory, source)
        except (KubefortError, OSError) as error:
            _log.warning("the identity cannot be renewed", error=str(error))
            await asyncio.sleep(next(pauses))
        else:
            pauses = backoff(2.0, POLL_INTERVAL_S)
            await asyncio.sleep(POLL_INTERVAL_S)


async def renew(directory: Path, source: CoordinatorClient) -> None:
    """A new certificate for the key that we have: one file changes, so a crash leaves a whole identity."""
    from kubefort.pki.identity import Identity, new_csr
    from kubefort.system import files

    identity = Identity.load(directory)
    certificate = await source.renew(new_csr(identity.key, common_name(directory / "tls.crt")))
    files.write(directory / "tls.crt", certificate, 0o600)
    _log.info("identity renewed", lifetime_remaining=lifetime_remaining(directory / "tls.crt"))
