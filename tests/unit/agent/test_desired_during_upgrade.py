"""The resources of a host at each step of an upgrade."""

from typing import Any, get_args

import msgspec
import pytest
import yaml
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS
from kubefort.model.hosts.spec import Artifact, NodeSpec, Upgrade, UpgradeStep
from kubefort.model.settings.cluster import ComponentSettings, RunMode
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.binary import Binary
from kubefort_agent.core.resources.docker_image import DockerImage
from kubefort_agent.core.resources.file import File
from kubefort_agent.core.resources.image import Image
from kubefort_agent.core.resources.link import Symlink
from kubefort_agent.core.resources.static_pod import StaticPod
from kubefort_agent.core.resources.stop_barrier import StopBarrier
from kubefort_agent.core.resources.unit import Unit
from kubefort_agent.core.runmodes import RUN_MODES
from kubefort_agent.desired import resources
from kubefort_agent.system.facts import HostFacts

from tests.support.agent.specs import W1, make_cluster, make_spec

OLD, NEW = "v1.35.6", "v1.36.2"
FACTS = HostFacts(containerd_version="1.7.24")


def node_upgrade(step: UpgradeStep | None, **changes: Any) -> NodeSpec:
    """Return the spec of cp1 at an upgrade step."""
    spec = make_spec(make_cluster(OLD), **changes)
    old = tuple(msgspec.structs.replace(a, ref=a.ref.replace("tag", "old"), sha256="a" * 64) for a in spec.artifacts)
    new = tuple(msgspec.structs.replace(a, ref=a.ref.replace("tag", "new"), sha256="b" * 64) for a in spec.artifacts)
    return msgspec.structs.replace(spec, artifacts=old, upgrade=Upgrade(NEW, new, step) if step else None)


def images(found: tuple[Resource, ...]) -> dict[str, str]:
    """Return static pod name → image tag."""
    pods = [each for each in found if isinstance(each, StaticPod)]
    return {pod.name: container(pod)["image"].rpartition(":")[2] for pod in pods}


def container(pod: StaticPod) -> dict[str, Any]:
    (only,) = yaml.safe_load(pod.manifest)["spec"]["containers"]
    assert isinstance(only, dict)
    return only


@pytest.mark.parametrize(
    ("step", "tag", "version"), [(None, "old", OLD), ("artifacts", "old", OLD), ("node", "new", NEW)]
)
def test_all_components_of_a_host_change_in_one_step(step: UpgradeStep | None, tag: str, version: str) -> None:
    found = resources(node_upgrade(step), FACTS)
    assert [*images(found).values()] == [tag] * 4
    (link,) = (each for each in found if isinstance(each, Symlink) and each.path.name == "kubelet")
    assert link.target == f"/opt/kubefort/bin/{version}/kubelet"


def test_both_versions_are_installed_during_an_upgrade() -> None:
    found = resources(node_upgrade("artifacts"), FACTS)
    assert {each.version for each in found if isinstance(each, Binary)} == {OLD, NEW}
    assert {each.artifact.ref.rpartition(":")[2] for each in found if isinstance(each, Image)} == {"old", "new"}
    assert len({each.key for each in found}) == len(found)


def test_artifacts_step_changes_no_running_component() -> None:
    before, after = resources(node_upgrade(None), FACTS), resources(node_upgrade("artifacts"), FACTS)
    assert [each for each in after if not isinstance(each, (Binary, Image))] == [
        each for each in before if not isinstance(each, (Binary, Image))
    ]


def test_last_step_equals_the_new_version_plus_the_old_artifacts() -> None:
    spec = node_upgrade("node")
    assert spec.upgrade is not None
    cluster = msgspec.structs.replace(spec.cluster, kubernetes_version=NEW)
    done = msgspec.structs.replace(spec, cluster=cluster, artifacts=spec.upgrade.artifacts, upgrade=None)
    last, then = resources(spec, FACTS), resources(done, FACTS)
    assert [each for each in last if each in then] == list(then)
    assert all(isinstance(each, (Binary, Image)) for each in last if each not in then)


def test_worker_kubelet_changes_only_at_the_last_step() -> None:
    def kubelet(step: UpgradeStep) -> list[Resource]:
        found = resources(node_upgrade(step, node=W1, etcd=None), FACTS)
        return [each for each in found if isinstance(each, (Unit, File, Symlink))]

    changed = [each for each in kubelet("node") if each not in kubelet("artifacts")]
    assert {each.key for each in changed} >= {"unit kubelet.service", "link /usr/local/bin/kubelet"}


def transitions(before: NodeSpec, after: NodeSpec) -> list[str]:
    """Return the stops and starts between two specs, in order."""
    old = {each.key: each for each in resources(before, FACTS)}
    found: list[str] = []
    for each in resources(after, FACTS):
        was = old.get(each.key)
        if isinstance(each, StopBarrier) and isinstance(was, StopBarrier) and was.value != each.value:
            found += [f"stop {stopped.key}" for stopped in each.stopped]
        elif isinstance(each, (Unit, StaticPod)) and (each != was or f"stop {each.key}" in found):
            found.append(f"start {each.key}")
    return [line.replace("static-pod ", "") for line in dict.fromkeys(found) if "containerd" not in line]


def test_control_plane_is_stopped_while_kubelet_changes_minor_version() -> None:
    others = ("kube-apiserver", "kube-controller-manager", "kube-scheduler")
    stops, starts = ([f"{verb} {name}" for name in others] for verb in ("stop", "start"))
    order = [*stops, "stop etcd", "start unit kubelet.service", "start etcd", *starts]
    assert transitions(node_upgrade("artifacts"), node_upgrade("node")) == order
    assert transitions(node_upgrade("node"), node_upgrade("artifacts")) == order


def test_patch_upgrade_keeps_etcd_running_and_restarts_kubelet_last() -> None:
    before = node_upgrade(None)
    new = tuple(
        a if a.name in ("etcd", "pause") else msgspec.structs.replace(a, ref=f"{a.ref}2", sha256="b" * 64)
        for a in before.artifacts
    )
    found = transitions(before, msgspec.structs.replace(before, upgrade=Upgrade("v1.35.7", new, "node")))
    first = [f"{verb} kube-{name}" for verb in ("stop", "start") for name in ("controller-manager", "scheduler")]
    assert found == [*first, "start kube-apiserver", "start unit kubelet.service"]


@pytest.mark.parametrize("mode", ["static-pod", "systemd", "docker"])
def test_patch_upgrade_changes_only_the_order_of_resources(mode: RunMode) -> None:
    settings = dict.fromkeys(CONTROL_PLANE_COMPONENTS, ComponentSettings(mode))
    before = make_spec(make_cluster(OLD, components=settings))
    binaries = [Artifact(kind="binary", name=name, sha256="a" * 64, size=1) for name in CONTROL_PLANE_COMPONENTS]
    before = msgspec.structs.replace(before, artifacts=(*before.artifacts, *binaries))
    new = tuple(msgspec.structs.replace(a, ref=f"{a.ref}2", sha256="b" * 64) for a in before.artifacts)
    ready, changed = (
        resources(msgspec.structs.replace(before, upgrade=Upgrade("v1.35.7", new, step)), FACTS)
        for step in get_args(UpgradeStep)
    )
    assert sorted(each.key for each in changed) == sorted(each.key for each in ready)
    assert RUN_MODES[mode].key("kube-apiserver") in [each.key for each in changed if each not in ready]


def test_api_server_is_stopped_while_etcd_restarts() -> None:
    asked = node_upgrade(None, restarts={"etcd": "now"})
    assert transitions(node_upgrade(None), asked) == ["stop kube-apiserver", "start etcd", "start kube-apiserver"]
    assert transitions(node_upgrade(None), node_upgrade(None, restarts={"kubelet": "now"})) == [
        "start unit kubelet.service"
    ]


def test_docker_image_of_the_new_version_is_loaded_in_advance() -> None:
    cluster = make_cluster(OLD, components={"etcd": ComponentSettings("docker")})
    found = resources(msgspec.structs.replace(node_upgrade("artifacts"), cluster=cluster), FACTS)
    assert [each.artifact.ref.rpartition(":")[2] for each in found if isinstance(each, DockerImage)] == ["old", "new"]
