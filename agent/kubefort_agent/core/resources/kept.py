"""A resource that is still in use, but no longer managed."""

from dataclasses import dataclass

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.system import Host


@dataclass(frozen=True)
class Kept(Resource):
    """Has the key of `earlier`, which therefore is neither removed nor repaired."""

    earlier: Resource

    @property
    def key(self) -> str:
        return self.earlier.key

    async def diff(self, host: Host) -> tuple[str, ...]:
        return ()

    async def apply(self, host: Host) -> None:
        """There is never a difference to apply."""
