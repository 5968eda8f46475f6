"""Derive the resources that try new artifacts, each in the run mode that will use it. The functions do no I/O."""

from collections.abc import Iterator

import msgspec
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS, PROXY
from kubefort.kubeadm.run_modes import run_modes
from kubefort.model.hosts.spec import Artifact, NodeSpec, SmokeTestSpec
from kubefort.model.releases.runtimes import BINARIES
from kubefort.model.settings.cluster import arguments
from kubefort.system.paths import PKI

from kubefort_agent.core.components import component, kubelet
from kubefort_agent.core.components.bundled_runtime import from_bundle
from kubefort_agent.core.components.component import Context
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.binary import Binary
from kubefort_agent.core.resources.docker_image import DockerImage
from kubefort_agent.core.resources.image import Image
from kubefort_agent.core.resources.live_file import LiveFile
from kubefort_agent.core.resources.smoke_test import ConfigCheck, SmokeTest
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
"""The arguments that make a binary print something and exit, if they are not DEFAULT_ARGUMENTS."""
DEFAULT_ARGUMENTS = ("--version",)
CONFIG_CHECKS = {"haproxy": ("-c", "-f"), "nginx": ("-t", "-e", "stderr", "-c")}
"""The arguments that make a load balancer check the configuration file that follows them, and exit."""

ENTRYPOINT = ""
"""As the first word of a SmokeTest's command, it stands for the image's entrypoint."""

BY_ENTRYPOINT = ("coredns", "pause")
"""The images whose pods have no command. kubelet runs them on any node."""


def smoke_tests(spec: NodeSpec, facts: HostFacts) -> tuple[Resource, ...]:
    """Return the resources that install the artifacts to test without using them, and then their smoke tests."""
    smoke_test = spec.smoke_test
    if smoke_test is None:
        return ()
    artifacts = _artifacts_to_test(spec, smoke_test, facts)
    # The upgrade of a single component lists only that component's artifacts. The first of each name counts.
    future_spec = msgspec.structs.replace(spec.upgraded, artifacts=(*smoke_test.artifacts, *spec.upgraded.artifacts))
    future = Context(future_spec, facts)

    resources: list[Resource] = []
    for artifact in artifacts:
        if artifact.kind == "image":
            resources += _image_test(spec, smoke_test, artifact, future)
        else:
            resources += _binary_test(spec, smoke_test, artifact, future)
    installations = [resource for resource in resources if not isinstance(resource, SmokeTest)]
    tests = [resource for resource in resources if isinstance(resource, SmokeTest)]
    return (*installations, *tests)


def _artifacts_to_test(spec: NodeSpec, smoke_test: SmokeTestSpec, facts: HostFacts) -> list[Artifact]:
    """Return the listed artifacts, except those in use and the parts of the runtime that the host has of its own."""
    in_use = {artifact.ref or artifact.sha256 for artifact in spec.artifacts}
    bundled_runtime_binaries: set[str] = set()
    for part in from_bundle(msgspec.structs.replace(spec, artifacts=smoke_test.artifacts), facts.runtime):
        bundled_runtime_binaries.update(BINARIES.get(part, ()))

    artifacts: list[Artifact] = []
    for artifact in smoke_test.artifacts:
        is_in_use = (artifact.ref or artifact.sha256) in in_use
        is_unused_runtime = artifact.kind == "runtime" and artifact.name not in bundled_runtime_binaries
        if not is_in_use and not is_unused_runtime:
            artifacts.append(artifact)
    return artifacts


def _flags(context: Context, name: str) -> tuple[str, ...]:
    """Return the flags with which a component will run. There are none for anything else, such as a tool."""
    spec = context.spec
    if name == "kubelet":
        return tuple(f"--{flag}={value}" for flag, value in arguments(kubelet.flags(context)))
    if name not in (*CONTROL_PLANE_COMPONENTS, PROXY) or name not in run_modes(spec):
        return ()
    if name == "etcd" and spec.etcd is None:
        return ()
    return tuple(f"--{flag}={value}" for flag, value in component(name, context).args)


def _config_check(context: Context, name: str) -> ConfigCheck | None:
    """Return the check of the configuration with which a load balancer will run, or None for anything else."""
    if name not in CONFIG_CHECKS or name not in run_modes(context.spec):
        return None
    (file,) = component(name, context).settings
    assert isinstance(file, LiveFile)
    return ConfigCheck(CONFIG_CHECKS[name], file.path, file.content, host_files=(PKI / "ca.crt",))


def _is_installed_by_upgrade(spec: NodeSpec, artifact: Artifact) -> bool:
    """Return whether an upgrade has already installed the artifact, and owns its resource."""
    return spec.upgrade is not None and any(staged.sha256 == artifact.sha256 for staged in spec.upgrade.artifacts)


def _binary_test(spec: NodeSpec, smoke_test: SmokeTestSpec, artifact: Artifact, future: Context) -> Iterator[Resource]:
    """Yield the binary, unless it is installed, and its test. `future` describes the host after the upgrade."""
    flags = _flags(future, artifact.name)
    unit = kubelet.unit(future) if artifact.name == "kubelet" else None
    if spec.upgrade is not None and artifact.kind in ("binary", "runtime") and _is_installed_by_upgrade(spec, artifact):
        binary = Binary(artifact, spec.upgrade.version)
    else:
        binary = Binary(artifact, "smoke-test")  # in a directory of this name instead of a version's
        yield binary
    command = (str(binary.path), *ARGUMENTS.get(artifact.name, DEFAULT_ARGUMENTS))
    yield SmokeTest(smoke_test.id, artifact, "host", command, flags=flags, unit=unit)


def _image_test(spec: NodeSpec, smoke_test: SmokeTestSpec, artifact: Artifact, future: Context) -> Iterator[Resource]:
    """Yield the image, unless it is installed, and its test. Yield nothing if the host will not run the image.

    `future` describes the host after the upgrade. The test also gets the component's current image, if there is
    one, which it tries too before a failure counts.
    """
    name = artifact.name
    flags = _flags(future, name)
    config = _config_check(future, name)
    mode = run_modes(spec).get(name)
    if mode is None and name in (*BY_ENTRYPOINT, PROXY):
        mode = "static-pod"  # they run as ordinary pods, which containerd runs like static ones
    binary = ENTRYPOINT if name in BY_ENTRYPOINT else name
    command = (binary, *ARGUMENTS.get(name, DEFAULT_ARGUMENTS))
    current_images = [current for current in spec.artifacts if current.kind == "image" and current.name == name]
    image_in_use = current_images[0] if current_images else None
    is_installed = _is_installed_by_upgrade(spec, artifact)

    if mode == "docker":
        if not is_installed:
            yield DockerImage(artifact)
        yield SmokeTest(smoke_test.id, artifact, "docker", command, in_use=image_in_use, flags=flags, config=config)
    elif mode == "static-pod":
        if not is_installed:
            yield Image(artifact, staged=True)
        yield SmokeTest(smoke_test.id, artifact, "containerd", command, in_use=image_in_use, flags=flags, config=config)
