"""Derive the resources that try new artifacts, each in the run mode that will use it. The functions do no I/O."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS, PROXY
from kubefort.kubeadm.run_modes import run_modes
from kubefort.model.hosts.spec import Artifact, NodeSpec, SmokeTestSpec
from kubefort.model.releases.runtimes import BINARIES
from kubefort.model.settings.cluster import arguments

from kubefort_agent.core.components import component, kubelet
from kubefort_agent.core.components.bundled_runtime import from_bundle
from kubefort_agent.core.components.component import Context
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.binary import Binary
from kubefort_agent.core.resources.docker_image import DockerImage
from kubefort_agent.core.resources.image import Image
from kubefort_agent.core.resources.smoke_test import SmokeTest
from kubefort_agent.system.facts import HostFacts

ARGUMENTS = {
    "coredns": ("-version",),
    "pause": ("-v",),
    "haproxy": ("-v",),
    "nginx": ("-v",),
    "containerd-shim-runc-v2": ("-v",),
    "kubectl": ("version", "--client"),
    "kubeadm": ("version",),
    "etcdctl": ("--help",),
    "etcdutl": ("--help",),
}
"""The arguments that make a binary print something and exit, if they are not `--version`."""

BY_ENTRYPOINT = ("coredns", "pause")
"""The images whose pods have no command. kubelet runs them on any node."""


def smoke_tests(spec: NodeSpec, facts: HostFacts) -> tuple[Resource, ...]:
    """Return the artifacts to install without using them, and then their smoke tests. Those in use are left out.

    So are the parts of the container runtime that the host has of its own.
    """
    smoke_test = spec.smoke_test
    if smoke_test is None:
        return ()
    in_use = {artifact.ref or artifact.sha256 for artifact in spec.artifacts}
    new = [artifact for artifact in smoke_test.artifacts if (artifact.ref or artifact.sha256) not in in_use]
    parts = from_bundle(msgspec.structs.replace(spec, artifacts=smoke_test.artifacts), facts.runtime)
    used = {name for part in parts for name in BINARIES.get(part, ())}
    new = [each for each in new if each.kind != "runtime" or each.name in used]
    # A component's own upgrade tries only its artifacts. The first of each name counts.
    coming = msgspec.structs.replace(spec.upgraded, artifacts=(*smoke_test.artifacts, *spec.upgraded.artifacts))
    future = Context(coming, facts)
    found = [resource for each in new for resource in _resources(spec, smoke_test, each, future)]
    return tuple(sorted(found, key=lambda each: isinstance(each, SmokeTest)))


def _flags(context: Context, name: str) -> tuple[str, ...]:
    """Return the flags with which a component will run."""
    spec = context.spec
    if name == "kubelet":
        found = tuple(arguments(kubelet.flags(context)))
    elif name in (*CONTROL_PLANE_COMPONENTS, PROXY) and name in run_modes(spec) and (name != "etcd" or spec.etcd):
        found = component(name, context).args
    else:
        return ()
    return tuple(f"--{flag}={value}" for flag, value in found)


def _resources(spec: NodeSpec, smoke_test: SmokeTestSpec, artifact: Artifact, future: Context) -> Iterator[Resource]:
    name = artifact.name
    words = ARGUMENTS.get(artifact.name, ("--version",))
    flags = _flags(future, name)
    unit = kubelet.unit(future) if name == "kubelet" else ""
    # An upgrade has already installed the artifact, and owns its resource.
    installed = spec.upgrade is not None and any(each.sha256 == artifact.sha256 for each in spec.upgrade.artifacts)
    if artifact.kind != "image":
        shared = spec.upgrade if installed and artifact.kind in ("binary", "runtime") else None
        binary = Binary(artifact, shared.version if shared else "smoke-test")
        yield from () if shared else (binary,)
        yield SmokeTest(smoke_test.id, artifact, "host", (str(binary.path), *words), flags=flags, unit=unit)
        return
    mode = run_modes(spec).get(name, "static-pod" if name in (*BY_ENTRYPOINT, PROXY) else "")
    command = ("" if name in BY_ENTRYPOINT else name, *words)
    in_use = next((each for each in spec.artifacts if (each.kind, each.name) == ("image", name)), None)
    if mode == "docker":
        yield from () if installed else (DockerImage(artifact),)
        yield SmokeTest(smoke_test.id, artifact, "docker", command, in_use, flags)
    elif mode == "static-pod":
        yield from () if installed else (Image(artifact, staged=True),)
        yield SmokeTest(smoke_test.id, artifact, "containerd", command, in_use, flags)
