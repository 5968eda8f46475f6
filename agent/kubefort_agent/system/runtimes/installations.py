"""Find containerd, runc and the CNI plugins on a host, and tell the host's own copies from the bundle's."""

import os
from dataclasses import dataclass
from pathlib import Path

from kubefort.errors import KubefortError
from kubefort.model.releases.runtimes import BINARIES, CNI_PLUGINS, PARTS, Part
from kubefort.system import file_status
from kubefort.system.paths import STATE

from kubefort_agent.system.binary_versions import installed_version
from kubefort_agent.system.runtimes.containerd_config import bundle_blocker, has_bundled_unit

BUNDLED = Path("/opt/kubefort/bin")
"""Holds the binaries from bundles, as VERSION/NAME."""
ASIDE = ".before-kubefort"
"""The suffix of a host's file that was renamed because a link took its place."""
CNI_DIRECTORY = Path("/opt/cni/bin")
CNI_RECORDS = STATE / "cni-plugins"
"""Has a file for each plugin that the agent wrote, with the SHA-256 of each version that it may have written."""

_CNI_DIRECTORIES = (str(CNI_DIRECTORY), "/usr/lib/cni", "/usr/libexec/cni")
_UNIT_DIRECTORIES = ("etc", "usr/local/lib", "usr/lib", "lib")


@dataclass(frozen=True)
class InstalledParts:
    """The parts that the host has of its own, and those that the agent installed. A part can be in both sets.

    `blocker` says why the bundle's containerd cannot run with the host's unit files; it is None if it can.
    """

    own: frozenset[Part] = frozenset(PARTS)
    bundled: frozenset[Part] = frozenset()
    blocker: str | None = None


def installed(root: Path) -> InstalledParts:
    """Return which parts of the container runtime the host has, and where they came from."""
    from_host: set[Part] = {part for part in BINARIES if own_binary(part)}
    bundled: set[Part] = {part for part in BINARIES if any(_below(root, BUNDLED).glob(f"v*/{part}"))}
    if has_bundled_unit(root):  # a deleted binary is installed again
        bundled.add("containerd")
    if "containerd" not in bundled and has_unit_file("containerd.service", root):  # its binary may be anywhere
        from_host.add("containerd")
    if own_cni_directory(root):
        from_host.add("cni")
    if any(_below(root, CNI_RECORDS).glob("[!.]*")):  # any file that is not hidden
        bundled.add("cni")
    return InstalledParts(frozenset(from_host), frozenset(bundled), bundle_blocker(root))


def own_binary(name: str) -> Path | None:
    """Return the first binary of this name on the PATH that is not from a bundle."""
    for directory in os.get_exec_path():
        path = Path(directory, name)
        if path.resolve().is_relative_to(BUNDLED.resolve()):
            path = path.with_name(name + ASIDE)  # the link may have replaced the host's binary
        if file_status.is_file(path) and os.access(path, os.X_OK):
            return path
    return None


def own_cni_directory(root: Path) -> str:
    """Return the first directory in which the host has all required plugins of its own, or "". Links come last."""
    candidates = []
    for directory in _CNI_DIRECTORIES:
        if directory == str(CNI_DIRECTORY) and _has_installed_cni_plugins(root):
            continue
        if all(file_status.exists(_below(root, directory) / name) for name in CNI_PLUGINS):
            candidates.append(directory)
    links_last = sorted(candidates, key=lambda directory: file_status.is_symlink(_below(root, directory)))
    return links_last[0] if links_last else ""


def _has_installed_cni_plugins(root: Path) -> bool:
    """Return whether the agent has written any of the required plugins to CNI_DIRECTORY."""
    return any(file_status.exists(_below(root, CNI_RECORDS / name)) for name in CNI_PLUGINS)


def has_unit_file(name: str, root: Path) -> bool:
    """Return whether a unit is installed and not masked, without asking systemd."""
    for directory in _UNIT_DIRECTORIES:
        path = root / directory / "systemd/system" / name
        if file_status.exists(path):
            return file_status.is_file(path)  # a masked unit is a link to /dev/null
    return False


async def own_containerd_version() -> str:
    """Return the version of the host's own containerd, such as "1.7.24", or "" if the host has none.

    Raises CommandFailed if the binary fails: guessing its version could produce the wrong configuration.
    """
    binary = own_binary("containerd")
    return await installed_version(str(binary)) if binary else ""


async def own_runc_version() -> str:
    """Return the version of the host's own runc, such as "1.1.15", or "" if it is unknown. It is only for advice."""
    binary = own_binary("runc")
    if binary is None:
        return ""
    try:
        return await installed_version(str(binary), product="runc")
    except KubefortError, OSError:
        return ""


def _below(root: Path, path: Path | str) -> Path:
    return root / str(path).lstrip("/")
