"""Check that binaries can be installed and executed in each directory into which they go."""

import os
import re
import shutil
from collections import Counter
from pathlib import Path

from kubefort import findings
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check
from kubefort.model.releases.runtimes import artifacts_of
from kubefort.system import file_status
from kubefort.system.paths import COORDINATOR

from kubefort_agent.core.components.bundled_runtime import from_bundle
from kubefort_agent.system import Host, unit_files
from kubefort_agent.system.runtimes import installations
from kubefort_agent.system.runtimes.installations import BUNDLED, CNI_DIRECTORY

SPARE_BYTES = 64 << 20
"""A binary is replaced by writing a second copy first."""

_FAPOLICYD = Path("/etc/fapolicyd")
_EXECUTION_RULE = re.compile(r"(?m)^\s*(allow|deny)\w*\s+perm=(?:any|execute)\s(.*?):(.*)")
_ANY_SUBJECT = {"all", "uid=0", "gid=0"}
_ANY_NEW_BINARY = {"all", "trust=0", "dir=untrusted", "ftype=application/x-executable"}


def _binary_directories(spec: NodeSpec) -> list[Path]:
    directories = [BUNDLED, CNI_DIRECTORY]
    if spec.is_control_plane:
        # The coordinator runs etcdutl, Helm and new components from its bundles.
        directories.append(COORDINATOR)
    return directories


def _nearest_existing(host: Host, directory: Path) -> Path:
    """Return the directory if it exists, or else its nearest parent that does."""
    return next(path for path in (directory, *directory.parents) if file_status.exists(host.path(path)))


async def mount_options(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that no directory for binaries is mounted with noexec (NoExecMount)."""
    checks = []
    for directory in _binary_directories(spec):
        existing = _nearest_existing(host, directory)
        if os.statvfs(host.path(existing)).f_flag & os.ST_NOEXEC:
            message = f"binaries in {directory} cannot run, because its file system is mounted with noexec"
            checks.append(findings.NO_EXEC.check(message, parameter=str(existing)))
    return checks


def lacking_space(host: Host, spec: NodeSpec) -> list[Check]:
    """Return an error for each file system that cannot hold the binaries that are not installed yet (DiskSpace)."""
    artifacts = [artifact for artifact in spec.artifacts if artifact.kind == "binary"]
    for runtime_part in from_bundle(spec, installations.installed(host.root)):
        artifacts += artifacts_of(runtime_part, spec.artifacts)

    bytes_by_device: Counter[int] = Counter()
    directory_by_device: dict[int, Path] = {}
    for artifact in artifacts:
        directory = CNI_DIRECTORY if artifact.kind == "cni" else BUNDLED / spec.cluster.kubernetes_version
        if not file_status.exists(host.path(directory / artifact.name)):
            existing = _nearest_existing(host, directory)
            device = host.path(existing).stat().st_dev
            bytes_by_device[device] += artifact.size
            directory_by_device.setdefault(device, existing)

    checks = []
    for device, directory in directory_by_device.items():
        free = shutil.disk_usage(host.path(directory)).free
        needed = bytes_by_device[device] + SPARE_BYTES
        if free < needed:
            message = f"{directory} has {free >> 20} MiB free (the binaries require {needed >> 20} MiB)"
            checks.append(findings.DISK_SPACE.check(message, parameter=str(directory), severity="error"))
    return checks


async def fapolicyd(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that fapolicyd allows the bundle's binaries, which are in no package and so are not trusted (Fapolicyd)."""
    compiled_rules = unit_files.read(host.root, _FAPOLICYD / "compiled.rules")
    config = unit_files.read(host.root, _FAPOLICYD / "fapolicyd.conf")
    # The single file of older versions takes precedence.
    rules = unit_files.read(host.root, _FAPOLICYD / "fapolicyd.rules") or compiled_rules
    denied = [directory for directory in _binary_directories(spec) if _denies(rules, directory)]
    is_permissive = re.search(r"(?m)^\s*permissive\s*=\s*1\b", config)
    if not denied or is_permissive:
        return []
    service = await host.systemd.show("fapolicyd.service")
    if not service.running and not service.enabled:
        return []
    needed_rules = ", ".join(f"`allow perm=any all : dir={directory}/`" for directory in denied)
    message = f"fapolicyd denies binaries that are in no package; it needs the rules {needed_rules}"
    return [findings.FAPOLICYD.check(message)]


def _denies(rules: str, directory: Path) -> bool:
    """Return whether fapolicyd keeps root from running untrusted binaries in a directory (fapolicyd.rules(5)).

    The first rule that covers all such executions decides.
    """
    for decision, subject, target in _EXECUTION_RULE.findall(rules):
        covers_root = set(subject.split()) <= _ANY_SUBJECT
        if covers_root and all(_covers_directory(term, directory) for term in target.split()):
            return bool(decision == "deny")
    return False


def _covers_directory(term: str, directory: Path) -> bool:
    """Return whether a term of a rule's object, such as `dir=/opt/,/srv/`, matches all new binaries in a directory."""
    if term in _ANY_NEW_BINARY:
        return True
    prefixes = term.removeprefix("dir=").split(",")
    return f"{directory}/".startswith(tuple(prefixes))
