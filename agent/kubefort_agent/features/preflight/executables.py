"""Check that binaries can be installed and executed in each directory into which they go."""

from __future__ import annotations

import os
import re
import shutil
from collections import Counter
from pathlib import Path

from kubefort import findings
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check
from kubefort.model.releases.runtimes import artifacts_of
from kubefort.system.paths import COORDINATOR

from kubefort_agent.core.components.bundled_runtime import from_bundle
from kubefort_agent.system import Host, unit_files
from kubefort_agent.system.runtimes import installations
from kubefort_agent.system.runtimes.installations import BUNDLED, CNI_DIRECTORY

SPARE_BYTES = 64 << 20
"""A binary is replaced by writing a second copy first."""

_FAPOLICYD = Path("/etc/fapolicyd")
_ANY_SUBJECT = {"all", "uid=0", "gid=0"}
_ANY_NEW_BINARY = {"all", "trust=0", "dir=untrusted", "ftype=application/x-executable"}


def _directories(spec: NodeSpec) -> tuple[Path, ...]:
    """The coordinator runs etcdutl, Helm and new components from its bundles."""
    return BUNDLED, CNI_DIRECTORY, *((COORDINATOR,) if spec.is_control_plane else ())


def _existing(host: Host, directory: Path) -> Path:
    return next(each for each in (directory, *directory.parents) if host.path(each).exists())


async def mount_options(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that no directory for binaries is mounted with noexec (NoExecMount)."""
    found = []
    for directory in _directories(spec):
        if os.statvfs(host.path(existing := _existing(host, directory))).f_flag & os.ST_NOEXEC:
            message = f"binaries in {directory} cannot run, because its file system is mounted with noexec"
            found.append(findings.NO_EXEC.check(message, parameter=str(existing)))
    return found


def lacking_space(host: Host, spec: NodeSpec) -> list[Check]:
    """Return an error for each file system that cannot hold the binaries that are not installed yet (DiskSpace)."""
    parts = from_bundle(spec, installations.installed(host.root))
    wanted = [artifact for artifact in spec.artifacts if artifact.kind == "binary"]
    wanted += (each for part in parts for each in artifacts_of(part, spec.artifacts))
    needed = Counter[int]()
    named = dict[int, Path]()
    for each in wanted:
        directory = CNI_DIRECTORY if each.kind == "cni" else BUNDLED / spec.cluster.kubernetes_version
        if not host.path(directory / each.name).exists():
            device = host.path(existing := _existing(host, directory)).stat().st_dev
            needed[device] += each.size
            named.setdefault(device, existing)
    found = []
    for device, directory in named.items():
        if (free := shutil.disk_usage(host.path(directory)).free) < (size := needed[device] + SPARE_BYTES):
            message = f"{directory} has {free >> 20} MiB free (the binaries require {size >> 20} MiB)"
            found.append(findings.DISK_SPACE.check(message, parameter=str(directory), severity="error"))
    return found


async def fapolicyd(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that fapolicyd allows the bundle's binaries, which are in no package and so are not trusted (Fapolicyd)."""
    rules, config, old_rules = (
        unit_files.read(host.root, _FAPOLICYD / name)
        for name in ("compiled.rules", "fapolicyd.conf", "fapolicyd.rules")
    )
    denied = [directory for directory in _directories(spec) if _denies(old_rules or rules, directory)]
    if not denied or re.search(r"(?m)^\s*permissive\s*=\s*1\b", config):
        return []
    service = await host.systemd.show("fapolicyd.service")
    if not service.running and not service.enabled:
        return []
    allowing = ", ".join(f"`allow perm=any all : dir={each}/`" for each in denied)
    return [
        findings.FAPOLICYD.check(f"fapolicyd denies binaries that are in no package; it needs the rules {allowing}")
    ]


def _denies(rules: str, directory: Path) -> bool:
    """Apply the first rule that covers every execution of an untrusted file by root (fapolicyd.rules(5))."""
    for decision, subject, target in re.findall(r"(?m)^\s*(allow|deny)\w*\s+perm=(?:any|execute)\s(.*?):(.*)", rules):
        terms = set(target.split()) - _ANY_NEW_BINARY
        lists = (term.removeprefix("dir=").split(",") for term in terms)
        if set(subject.split()) <= _ANY_SUBJECT and all(f"{directory}/".startswith(tuple(each)) for each in lists):
            return bool(decision == "deny")
    return False
