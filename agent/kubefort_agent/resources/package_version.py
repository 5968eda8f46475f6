"""A package of the distribution in a certain version."""

from __future__ import annotations

from dataclasses import dataclass

from kubefort.model.reasons import PACKAGE_INSTALL_FAILED
from kubefort.system.process import CommandFailed

from kubefort_agent.host import Host, packages
from kubefort_agent.resources.base import Resource, ResourceError


@dataclass(frozen=True)
class PackageVersion(Resource):
    """Of `names`, which it goes by in several distributions, the one that the host has. It is never undone."""

    names: tuple[str, ...]
    version: str
    family: str

    @property
    def key(self) -> str:
        return f"package {self.names[0]}"

    async def diff(self, host: Host) -> tuple[str, ...]:
        found = (await packages.installed(self.family, self.names)).values()
        return (
            () if self.version in found else (f"{self.key}: is {', '.join(found) or 'missing'}, wanted {self.version}",)
        )

    async def apply(self, host: Host) -> None:
        failed = f"{self.version} could not be installed"
        name = next(iter(await packages.installed(self.family, self.names)), "")
        if not name:
            raise ResourceError(
                PACKAGE_INSTALL_FAILED, f"{failed}: it did not come from a package, or its installation was cut off"
            )
        try:
            await packages.install(self.family, name, self.version)
        except CommandFailed as error:
            raise ResourceError(
                PACKAGE_INSTALL_FAILED, f"{failed}: {error.stderr.strip()[-300:] or error.message}"
            ) from error
        if left := await self.diff(host):
            raise ResourceError(PACKAGE_INSTALL_FAILED, f"{failed}: {left[0]}")
