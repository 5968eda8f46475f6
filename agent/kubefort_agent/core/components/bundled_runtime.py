"""Choose which parts of the container runtime come from the bundle, and return the resources that install them."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import fields, replace

from kubefort.errors import InvalidInput
from kubefort.model.hosts.spec import Artifact, NodeSpec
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
    not_on_host = set(PARTS) - installed.own
    wanted_by_source: dict[str, Iterable[Part]] = {
        "auto": not_on_host | installed.bundled,
        "bundle": PARTS,
        "host": not_on_host & installed.bundled & {"cni"},
    }
    wanted = wanted_by_source[spec.cluster.container_runtime.source]
    return frozenset(part for part in wanted if artifacts_of(part, spec.artifacts))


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
    _require_safe_change(spec, installed)
    bundles_containerd = "containerd" in from_bundle(spec, installed)

    if bundles_containerd:
        yield ContainerdData()
    for version in versions:
        yield from _binaries(version.spec, installed)
    for binary in _binaries(spec, installed):
        yield binary.link
    for plugin in _cni_plugins(spec, installed):
        yield CniPlugin(plugin)
    # Only one version of the CNI plugins can be installed. Those of the other version wait in the cache.
    for version in versions:
        if version.spec.artifacts != spec.artifacts:
            for plugin in _cni_plugins(version.spec, installed):
                yield CachedArtifact(plugin)
    for resource in settings:
        yield _for_bundled_containerd(resource, spec) if bundles_containerd else resource


def _require_safe_change(spec: NodeSpec, installed: InstalledParts) -> None:
    """Raise InvalidInput if the spec would leave the host without a part, or drop its settings for containerd."""
    lost_parts = sorted(installed.bundled & lacking(spec, installed))
    if lost_parts:
        titles = " and ".join(TITLES[part] for part in lost_parts)
        raise InvalidInput(
            f"cannot remove the bundle's {titles}: the host has no replacement",
            "set containerRuntime.source to auto and use a bundle with a container runtime, or install the packages",
        )
    newly_bundled_parts = from_bundle(spec, installed) - installed.bundled
    if "containerd" in newly_bundled_parts and installed.blocker:
        raise InvalidInput(installed.blocker, BLOCKER_HINT)


def _cni_plugins(spec: NodeSpec, installed: InstalledParts) -> Sequence[Artifact]:
    """Return the CNI plugins of the spec's bundle, or none if the host uses its own."""
    return artifacts_of("cni", spec.artifacts) if "cni" in from_bundle(spec, installed) else ()


def _for_bundled_containerd(resource: Resource, spec: NodeSpec) -> Resource:
    """Adapt containerd's configuration or unit to the bundle's containerd. Return any other resource unchanged."""
    if isinstance(resource, ContainerdConfig):
        return replace(resource, bundled_version=version_of("containerd", spec.artifacts))
    if isinstance(resource, Unit) and resource.name == UNIT:
        return _bundled_unit(resource, spec)
    return resource


def _binaries(spec: NodeSpec, installed: InstalledParts) -> list[Binary]:
    bundled_parts = from_bundle(spec, installed)
    version = spec.cluster.kubernetes_version
    binaries: list[Binary] = []
    for part in BINARIES:
        if part in bundled_parts:
            binaries += [Binary(artifact, version) for artifact in artifacts_of(part, spec.artifacts)]
    return binaries


def _bundled_unit(unit: Unit, spec: NodeSpec) -> Unit:
    """Return the unit with Kubefort's unit file, and with a restart whenever containerd's binary changes.

    A new shim or runc needs no restart, because they start with each container.
    """
    unit_fields = {field.name: getattr(unit, field.name) for field in fields(Unit)}
    containerd_binary = artifacts_of("containerd", spec.artifacts)[0]
    restart_on = (*unit.restart_on, containerd_binary.sha256)
    return replace(ContainerdUnit(**unit_fields), content=_UNIT, restart_on=restart_on)
