"""A program that a package of the distribution brings."""

from __future__ import annotations

import os
from dataclasses import dataclass

from kubefort.errors import KubefortError

from kubefort_agent.host import Host
from kubefort_agent.resources.base import Resource


@dataclass(frozen=True)
class RequiredBinary(Resource):
    """It is there; where it is not, its absence is told: installing packages is the operator's business."""

    path: str
    package: str
    check_interval_s = 60.0

    @property
    def key(self) -> str:
        return f"program {self.path}"

    async def diff(self, host: Host) -> tuple[str, ...]:
        return () if os.access(host.path(self.path), os.X_OK) else (f"{self.path}: is missing",)

    async def apply(self, host: Host) -> None:
        raise KubefortError(
            f"{self.path} is not on this host",
            f"Install it (on Debian: `apt-get install {self.package}`); it goes on by itself.",
        )
