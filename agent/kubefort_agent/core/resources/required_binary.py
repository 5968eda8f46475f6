"""A binary that a distribution package provides."""

import os
from dataclasses import dataclass

from kubefort.errors import KubefortError

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.system import Host


@dataclass(frozen=True)
class RequiredBinary(Resource):
    """Reports a missing binary. The operator is responsible for installing the package."""

    path: str
    package: str
    check_interval_s = 60.0

    @property
    def key(self) -> str:
        return f"required binary {self.path}"

    async def diff(self, host: Host) -> tuple[str, ...]:
        return () if os.access(host.path(self.path), os.X_OK) else (f"{self.path}: is missing",)

    async def apply(self, host: Host) -> None:
        raise KubefortError(
            f"{self.path} is not installed on this host",
            f"install it (on Debian: `apt-get install {self.package}`); the agent retries automatically",
        )
