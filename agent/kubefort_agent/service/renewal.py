"""The identity's certificate is renewed by itself when less than a third of its life is left."""

from __future__ import annotations

import asyncio
from pathlib import Path

from kubefort.errors import KubefortError
from kubefort.system import log
from kubefort.system.retry import backoff

from kubefort_agent.service.coordinator_client import RemoteSupplies
from kubefort_agent.service.identity import RENEW_BELOW, common_name, life_left

LOOK_EVERY = 3600.0

_log = log.get("identity")


async def keep_valid(folder: Path, supplies: RemoteSupplies) -> None:
    """For ever: look, renew; a renewal that failed (at the first look, nobody is connected yet) is soon tried again."""
    pauses = backoff(2.0, LOOK_EVERY)
    while True:
        try:
            if life_left(folder / "tls.crt") < RENEW_BELOW:
                await renew(folder, supplies)
        except (KubefortError, OSError) as error:
            _log.warning("the identity cannot be renewed", error=str(error))
            await asyncio.sleep(next(pauses))
        else:
            pauses = backoff(2.0, LOOK_EVERY)
            await asyncio.sleep(LOOK_EVERY)


async def renew(folder: Path, supplies: RemoteSupplies) -> None:
    """A new certificate for the key that we have: one file changes, so a crash leaves a whole identity."""
    from kubefort.pki.identity import Identity, certificate_request
    from kubefort.system import files

    identity = Identity.load(folder)
    certificate = await supplies.renew(certificate_request(identity.key, common_name(folder / "tls.crt")))
    files.write(folder / "tls.crt", certificate, 0o600)
    _log.info("identity renewed", life_left=life_left(folder / "tls.crt"))
