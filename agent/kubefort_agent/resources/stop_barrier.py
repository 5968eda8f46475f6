"""Programs that must not run while something else changes."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from kubefort.errors import KubefortError
from kubefort.system import log

from kubefort_agent.host import Host
from kubefort_agent.resources.base import Resource
from kubefort_agent.resources.starts import RECORDS, record_start, started_with
from kubefort_agent.resources.undo import RestoreFile, Undo

_log = log.get("stop_barrier")


@dataclass(frozen=True)
class StopBarrier(Resource):
    """When `name` gets another `value` than it had, `stopped` stop, all at once. They come later in the host's list
    than what changes, and so start again when it has."""

    name: str
    value: str
    stopped: tuple[Resource, ...]
    check_interval_s = 60.0

    @property
    def key(self) -> str:
        return f"stop-barrier-for-{self.name}"

    async def diff(self, host: Host) -> tuple[str, ...]:
        was = started_with(host, self.key)
        return () if was == self.value else (f"{self.name}: is {was or 'not noted'}, wanted {self.value}",)

    async def apply(self, host: Host) -> None:
        if started_with(host, self.key):
            await asyncio.gather(*(_stop(host, each) for each in self.stopped))
        record_start(host, self.key, self.value)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (RestoreFile(str(RECORDS / self.key)),)


async def _stop(host: Host, resource: Resource) -> None:
    """What does not stop keeps nothing up: the kubelet that fails to stop it may be what is to be replaced next."""
    try:
        await resource.stop(host)
    except KubefortError as error:
        _log.warning("does not stop", resource=resource.key, error=error.message)
    host.check_cache.pop(resource.key, None)
