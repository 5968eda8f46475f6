"""A distribution package at a specific version."""

from dataclasses import dataclass

from kubefort.model.hosts.reasons import PACKAGE_INSTALL_FAILED
from kubefort.system.process import CommandFailed

from kubefort_agent.core.resources.base import Resource, ResourceError
from kubefort_agent.system import Host, packages

_MAX_ERROR_LENGTH = 300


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
        version_by_name = await packages.installed(self.family, self.names)
        if self.version in version_by_name.values():
            return ()
        installed_versions = ", ".join(version_by_name.values())
        return (f"{self.key}: is {installed_versions or 'missing'}, expected {self.version}",)

    async def apply(self, host: Host) -> None:
        summary = f"cannot install version {self.version}"
        installed_names = list(await packages.installed(self.family, self.names))
        if not installed_names:
            raise ResourceError(
                PACKAGE_INSTALL_FAILED,
                f"{summary}: the current version is not from a package, or its installation was interrupted",
            )
        try:
            await packages.install(self.family, installed_names[0], self.version)
        except CommandFailed as error:
            detail = error.stderr.strip()[-_MAX_ERROR_LENGTH:] or error.message
            raise ResourceError(PACKAGE_INSTALL_FAILED, f"{summary}: {detail}") from error
        if differences := await self.diff(host):
            raise ResourceError(PACKAGE_INSTALL_FAILED, f"{summary}: {differences[0]}")
