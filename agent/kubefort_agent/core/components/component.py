"""The description of a component: everything that a run mode needs to run it, independent of the run mode."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Literal

from kubefort.errors import InvalidInput
from kubefort.kubeadm.flags import combine
from kubefort.model.hosts.spec import Artifact, NodeSpec
from kubefort.model.settings.cluster import ComponentSettings, PathType, arguments
from kubefort.model.versions import VersionRules, parse, rules

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.system.facts import HostFacts

UNPRIVILEGED_ID = 65534
"""User and group ID of unprivileged containers."""

OOM_SCORE_ADJ = -997
"""The oom_score_adj that kubelet gives to system-node-critical pods."""


@dataclass(frozen=True)
class Mount:
    """A host directory or file that the component can access. Names are unique within a component.

    `kind` is the type of a hostPath volume. With "", nothing is checked or created.
    """

    name: str
    host_path: str
    mount_path: str
    read_only: bool = True
    kind: PathType = "DirectoryOrCreate"


@dataclass(frozen=True)
class HttpCheck:
    """An HTTP GET that a healthy component answers with 200. An empty `host` is the node's address."""

    path: str
    host: str = "127.0.0.1"
    scheme: Literal["HTTP", "HTTPS"] = "HTTPS"


@dataclass(frozen=True)
class Component:
    """A component of one host.

    Attributes:
        args: Flags without dashes, sorted by name as kubeadm does.
        port: The port of the health checks.
        startup: The startup check; None means the same as `liveness`.
        read_at_start: Files that the component reads only at startup, so a change requires a restart.
        other_ports: The ports that it listens on in addition to `port`.
        data: The argument that names its data directory, if two processes that share it would corrupt the data.
        subcommand: Arguments that do not have the form `--flag=value`.
        binary: Path of the distribution package's binary, which a unit runs; None means the bundle's binary.
        stop_signal: The signal for a graceful shutdown; None means the default.
        privileged: Whether it runs as root.
        settings: Resources that must be applied before it runs, such as configuration files that it can reload.
        filters_packets: Whether it configures the host's packet filter.
        alternatives: Alternative components; a host runs only this component or one of them.
        restarted: When a restart was last requested; "" if never.
    """

    name: str
    title: str
    image: str
    args: tuple[tuple[str, str], ...]
    port: int
    liveness: HttpCheck
    startup: HttpCheck | None = None
    readiness: HttpCheck | None = None
    mounts: tuple[Mount, ...] = ()
    environment: tuple[tuple[str, str], ...] = ()
    requests: tuple[tuple[str, str], ...] = ()
    annotations: tuple[tuple[str, str], ...] = ()
    read_at_start: tuple[Path, ...] = ()
    patch: Mapping[str, object] = field(default_factory=dict)
    other_ports: tuple[int, ...] = ()
    data: str = ""
    subcommand: tuple[str, ...] = ()
    binary: str | None = None
    stop_signal: str | None = None
    privileged: bool = True
    settings: tuple[Resource, ...] = ()
    filters_packets: bool = False
    alternatives: tuple[str, ...] = ()
    restarted: str = ""

    @property
    def ports(self) -> tuple[int, ...]:
        return (self.port, *self.other_ports)

    @property
    def command(self) -> tuple[str, ...]:
        """The binary's name and its arguments."""
        return (self.name, *self.subcommand, *(f"--{flag}={value}" for flag, value in self.args))


@dataclass(frozen=True)
class Context:
    """The inputs from which components are built."""

    spec: NodeSpec
    facts: HostFacts

    def restarted(self, service: str) -> tuple[str, ...]:
        """Return the time of a service's last restart request for Unit.restart_on; empty if there was none."""
        return tuple(time for name, time in self.spec.restarts.items() if name == service)

    @property
    def rules(self) -> VersionRules:
        return rules(parse(self.spec.cluster.kubernetes_version))

    def image(self, name: str) -> str:
        """Return the reference of an image in the host's bundle. Raises InvalidInput if the image is missing."""
        return self.artifact("image", name).ref

    def require_artifact(self, kind: Literal["binary", "image"], name: str) -> None:
        """Raise InvalidInput if the host's bundle lacks the artifact."""
        self.artifact(kind, name)

    def artifact(self, kind: Literal["binary", "image"], name: str) -> Artifact:
        """Return an artifact of the host's bundle. Raises InvalidInput if the artifact is missing."""
        for artifact in self.spec.artifacts:
            if artifact.kind == kind and artifact.name == name:
                return artifact
        raise InvalidInput(
            f"the bundle of {self.spec.cluster.kubernetes_version} has no {kind} {name}",
            "recreate the bundle with `kfctl bundle create`",
        )


def customise(component: Component, settings: ComponentSettings, defaults_version: int) -> Component:
    """Return the component with the operator's flags, volumes, environment variables and patch.

    As in kubeadm, a volume replaces the default volume with its name. It also replaces the one at its mount path.
    """
    volumes = [
        Mount(volume.name, volume.host_path, volume.mount_path, volume.read_only, volume.path_type)
        for volume in settings.extra_volumes
    ]
    replaced_names = {volume.name for volume in volumes}
    replaced_paths = {Path(volume.mount_path) for volume in volumes}
    kept = [
        mount
        for mount in component.mounts
        if mount.name not in replaced_names and Path(mount.mount_path) not in replaced_paths
    ]
    environment = dict(component.environment) | settings.extra_envs
    return replace(
        component,
        args=arguments(combine(component.name, dict(component.args), settings.extra_args, defaults_version)),
        mounts=(*kept, *volumes),
        environment=tuple(environment.items()),
        patch=settings.patch,
    )
