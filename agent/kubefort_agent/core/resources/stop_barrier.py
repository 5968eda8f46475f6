"""Stop processes that must not run during a change."""

import asyncio
from dataclasses import dataclass

from kubefort.errors import KubefortError
from kubefort.system import log

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.starts import RECORDS, read_record, write_record
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.core.resources.undo_files import RestoreFile
from kubefort_agent.system import Host

_log = log.get("stop_barrier")


@dataclass(frozen=True)
class StopBarrier(Resource):
    """Stops all `stopped` resources concurrently when `value` changes.

    They come after the changing resources in the host's resource list, so they start again after the change.
    """

    name: str
    value: str
    stopped: tuple[Resource, ...]
    check_interval_s = 60.0

    @property
    def key(self) -> str:
        return f"stop-barrier-for-{self.name}"

    async def diff(self, host: Host) -> tuple[str, ...]:
        recorded = read_record(host, self.key)
        if recorded == self.value:
            return ()
        return (f"{self.name}: is {recorded or 'not recorded'}, expected {self.value}",)

    async def apply(self, host: Host) -> None:
        if read_record(host, self.key):
            await stop_all(host, self.stopped)
        write_record(host, self.key, self.value)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (RestoreFile(str(RECORDS / self.key)),)


async def stop_all(host: Host, resources: tuple[Resource, ...]) -> None:
    """Stop the resources concurrently, until they are next applied."""
    await asyncio.gather(*(_stop_or_warn(host, resource) for resource in resources))


async def _stop_or_warn(host: Host, resource: Resource) -> None:
    """Stop a resource, and only log a failure: the kubelet that fails to stop it may be replaced next."""
    try:
        await resource.stop(host)
    except KubefortError as error:
        _log.warning("cannot stop resource", resource=resource.key, error=error.message)
    host.check_cache.pop(resource.key, None)
