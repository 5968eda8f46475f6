"""A distribution package at a specific version."""

from __future__ import annotations

from dataclasses import dataclass

from kubefort.model.hosts.reasons import PACKAGE_INSTALL_FAILED
from kubefort.system.process import CommandFailed

from kubefort_agent.core.resources.base import Resource, ResourceError
from kubefort_agent.system import Host, packages


@dataclass(frozen=True)
class PackageVersion(Resource):
    """Sets the version of an installed package. `names` are its names in different distributions. Has no undo."""

    names: tuple[str, ...]
    version: str
    family: str

    @property
    def key(self) -> str:
        return f"package {self.names[0]}"

    async def diff(self, host: Host) -> tuple[str, ...]:
        found = (await packages.installed(self.family, self.names)).values()
        return (
            ()
            if self.version in found
            else (f"{self.key}: is {', '.join(found) or 'missing'}, expected {self.version}",)
        )

    async def apply(self, host: Host) -> None:
        failed = f"cannot install version {self.version}"
        name = next(iter(await packages.installed(self.family, self.names)), "")
        if not name:
            raise ResourceError(
                PACKAGE_INSTALL_FAILED,
                f"{failed}: the current version is not from a package, or its installation was interrupted",
            )
        try:
            await packages.install(self.family, name, self.version)
        except CommandFailed as error:
            raise ResourceError(
                PACKAGE_INSTALL_FAILED, f"{failed}: {error.stderr.strip()[-300:] or error.message}"
            ) from error
        if remaining := await self.diff(host):
            raise ResourceError(PACKAGE_INSTALL_FAILED, f"{failed}: {remaining[0]}")
