"""What a component is: everything a run mode must know to run it, and nothing about how it is run."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Literal

from kubefort.errors import InvalidInput
from kubefort.model.cluster import ComponentSettings
from kubefort.model.spec import Artifact, NodeSpec
from kubefort.model.versions import Rules, parse, rules

from kubefort_agent.host.facts import HostFacts
from kubefort_agent.resources import Resource

NOBODY = 65534
"""Who runs what needs no privilege, in containers."""

SCORE = -997
"""oom_score_adj, as kubelet gives to system-node-critical pods."""

MountKind = Literal["", "DirectoryOrCreate", "FileOrCreate"]


@dataclass(frozen=True)
class Mount:
    """A folder or file of the host, seen by the component. Names are unique in a component."""

    name: str
    host_path: str
    mount_path: str
    read_only: bool = True
    kind: MountKind = "DirectoryOrCreate"


@dataclass(frozen=True)
class HttpCheck:
    """An HTTP GET that a healthy component answers with 200."""

    path: str
    host: str = "127.0.0.1"
    scheme: Literal["HTTP", "HTTPS"] = "HTTPS"


@dataclass(frozen=True)
class Component:
    """A component of one host. `args` are flags without dashes, in kubeadm's order (by name); `port` is the checks'.

    read_at_start  files whose change it does not notice: it is to be restarted
    other_ports    what it listens on beside `port`
    data           the argument that names its data, where two processes with the same would spoil them
    startup        None: as liveness
    words          arguments that are no flags of that form
    program        where a package of the distribution has it, from which a unit runs it; "": the bundle's
    stop_signal    by which it ends in good order, "" for the usual one
    privileged     it runs as root
    settings       what is to be so before it runs, such as files that it reads again when told to
    filters_packets  it sets up the host's packet filter
    in_place_of    components of which a host runs only one
    restarted      when its restart was asked for, "" where it never was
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
    binary: str = ""
    stop_signal: str = ""
    privileged: bool = True
    settings: tuple[Resource, ...] = ()
    filters_packets: bool = False
    replaces_unit: tuple[str, ...] = ()
    restarted: str = ""

    @property
    def ports(self) -> tuple[int, ...]:
        return (self.port, *self.other_ports)

    @property
    def command(self) -> tuple[str, ...]:
        """The program and its arguments."""
        return (self.name, *self.subcommand, *(f"--{flag}={value}" for flag, value in self.args))


@dataclass(frozen=True)
class Context:
    """What components are made from."""

    spec: NodeSpec
    facts: HostFacts

    def restarted(self, service: str) -> tuple[str, ...]:
        """For Unit.restart_on: when a service's restart was asked for; nothing where it never was."""
        return tuple(time for name, time in self.spec.restarts.items() if name == service)

    @property
    def rules(self) -> Rules:
        return rules(parse(self.spec.cluster.kubernetes_version))

    def image(self, name: str) -> str:
        """The reference of an image of the host's bundle. Raises InvalidInput when the bundle has no such image."""
        return self.artifact("image", name).ref

    def artifact(self, kind: Literal["binary", "image"], name: str) -> Artifact:
        """A file of the host's bundle. Raises InvalidInput when the bundle has no such one."""
        for artifact in self.spec.artifacts:
            if artifact.kind == kind and artifact.name == name:
                return artifact
        raise InvalidInput(
            f"the bundle of {self.spec.cluster.kubernetes_version} has no {kind} {name}",
            "make it again with `kfctl bundle create`",
        )


def arguments(flags: Mapping[str, str]) -> tuple[tuple[str, str], ...]:
    """Flags in kubeadm's order."""
    return tuple(sorted(flags.items()))


def customise(component: Component, settings: ComponentSettings) -> Component:
    """The component with what the operator changes about it."""
    volumes = tuple(
        Mount(volume.name, volume.host_path, volume.mount_path, volume.read_only, "")
        for volume in settings.extra_volumes
    )
    return replace(
        component,
        args=arguments(dict(component.args) | settings.extra_args),
        mounts=component.mounts + volumes,
        patch=settings.patch,
    )
