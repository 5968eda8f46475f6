"""Choose which parts of the container runtime come from the bundle, and return the resources that install them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import fields, replace

from kubefort.errors import InvalidInput
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.releases.runtimes import BINARIES, PARTS, TITLES, Part, artifacts_of, version_of

from kubefort_agent.core.components.component import Context
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.binary import Binary
from kubefort_agent.core.resources.bundled_runtime import CachedArtifact, CniPlugin, ContainerdData, ContainerdUnit
from kubefort_agent.core.resources.containerd_config import ContainerdConfig
from kubefort_agent.core.resources.unit import Unit
from kubefort_agent.system.facts import HostFacts
from kubefort_agent.system.runtimes.containerd_config import BUNDLED_UNIT, UNIT
from kubefort_agent.system.runtimes.installations import CNI_DIRECTORY, InstalledParts

BLOCKER_HINT = (
    "put the settings in containerd's configuration or in a drop-in (`systemctl edit containerd`; write "
    "`ExecStart=containerd FLAGS` without a directory), or set containerRuntime.source to host"
)

_UNIT = f"""\
{BUNDLED_UNIT} To change settings, add a drop-in.
[Unit]
Description=containerd container runtime (Kubefort)
Documentation=https://containerd.io
After=network.target local-fs.target dbus.service
StartLimitIntervalSec=0

[Service]
Type=notify
# containerd finds its shim, and the shim finds runc, on the PATH.
Environment=PATH=/usr/local/bin:/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin
ExecStart=/usr/local/bin/containerd
Restart=always
RestartSec=1
# Containers keep running when containerd stops, and systemd leaves their cgroups alone.
KillMode=process
Delegate=yes
OOMScoreAdjust=-999
# Containers inherit these limits. Some processes loop over all possible file descriptors, so that limit is finite.
LimitNOFILE=1048576
LimitNPROC=infinity
LimitCORE=infinity
TasksMax=infinity

[Install]
WantedBy=multi-user.target
"""


def from_bundle(spec: NodeSpec, installed: InstalledParts) -> frozenset[Part]:
    """Return the parts that come from the spec's bundle.

    With the source "auto", a part that the agent has installed stays, even if the host gets its own copy later. The
    source "host" removes installed CNI plugins only if the host has others, because some distributions package none.
    """
    missing = set(PARTS) - installed.own
    wanted: dict[str, Iterable[Part]] = {
        "auto": missing | installed.bundled,
        "bundle": PARTS,
        "host": missing & installed.bundled & {"cni"},
    }
    return frozenset(
        part for part in wanted[spec.cluster.container_runtime.source] if artifacts_of(part, spec.artifacts)
    )


def lacking(spec: NodeSpec, installed: InstalledParts) -> frozenset[Part]:
    """Return the parts that neither the host nor the bundle provides."""
    return frozenset(PARTS) - installed.own - from_bundle(spec, installed)


def planned_facts(spec: NodeSpec, facts: HostFacts) -> HostFacts:
    """Return the facts as they are once the spec's runtime is installed."""
    parts = from_bundle(spec, facts.runtime)
    if "containerd" in parts:
        facts = replace(facts, containerd_version=version_of("containerd", spec.artifacts))
    return replace(facts, cni_bin_dir=str(CNI_DIRECTORY)) if "cni" in parts else facts


def with_bundled_runtime(
    context: Context, versions: Sequence[Context], settings: Iterable[Resource]
) -> Iterator[Resource]:
    """Yield the runtime's binaries, then the resources in `settings`, which configure and start containerd.

    `versions` has a context for each Kubernetes version whose artifacts the host keeps. Raises InvalidInput if the
    spec would remove a part that the host has no replacement for, or drop settings of the host's containerd.service.
    """
    spec = context.spec
    installed = context.facts.runtime
    if lost := sorted(installed.bundled & lacking(spec, installed)):
        raise InvalidInput(
            f"cannot remove the bundle's {' and '.join(TITLES[part] for part in lost)}: the host has no replacement",
            "set containerRuntime.source to auto and use a bundle with a container runtime, or install the packages",
        )
    parts = from_bundle(spec, installed)
    if "containerd" in parts - installed.bundled and installed.blocker:
        raise InvalidInput(installed.blocker, BLOCKER_HINT)
    if "containerd" in parts:
        yield ContainerdData()
    yield from (binary for version in versions for binary in _binaries(version.spec, installed))
    yield from (binary.link for binary in _binaries(spec, installed))
    yield from map(CniPlugin, artifacts_of("cni", spec.artifacts) if "cni" in parts else ())
    for other in (version.spec for version in versions if version.spec.artifacts != spec.artifacts):
        yield from map(
            CachedArtifact, artifacts_of("cni", other.artifacts) if "cni" in from_bundle(other, installed) else ()
        )
    for each in settings:
        if "containerd" in parts and isinstance(each, ContainerdConfig):
            yield replace(each, bundled=version_of("containerd", spec.artifacts))
        else:
            yield _unit(each, spec) if "containerd" in parts and isinstance(each, Unit) and each.name == UNIT else each


def _binaries(spec: NodeSpec, installed: InstalledParts) -> list[Binary]:
    parts = [part for part in BINARIES if part in from_bundle(spec, installed)]
    version = spec.cluster.kubernetes_version
    return [Binary(artifact, version) for part in parts for artifact in artifacts_of(part, spec.artifacts)]


def _unit(unit: Unit, spec: NodeSpec) -> Unit:
    """Add the unit file, and restart for a new containerd. The shim and runc start with each container."""
    bundled = ContainerdUnit(**{field.name: getattr(unit, field.name) for field in fields(Unit)})
    return replace(
        bundled, content=_UNIT, restart_on=(*unit.restart_on, artifacts_of("containerd", spec.artifacts)[0].sha256)
    )
