"""What a spec with a load balancer makes of a host."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from kubefort.errors import InvalidInput
from kubefort.model.cluster import ComponentSettings, LoadBalancer, RunMode
from kubefort.model.spec import Artifact, Balancer, BalancerKind, Node, NodeSpec
from kubefort_agent.components import Context, component
from kubefort_agent.components.kubelet import api_server
from kubefort_agent.components.vip import vip_health
from kubefort_agent.desired import probes, resources
from kubefort_agent.host.facts import HostFacts
from kubefort_agent.resources import Container, LiveFile, RequiredBinary, Resource, StaticPod, Unit
from kubefort_agent.runmodes import run

from tests.support.agent.specs import CP1, W1, make_cluster, make_spec

FACTS = HostFacts(containerd_version="1.7.24")
SERVERS = ("10.30.0.11", "10.30.0.12")
PROGRAMS: tuple[BalancerKind, ...] = ("haproxy", "nginx")
MODES: tuple[RunMode, ...] = ("static-pod", "systemd", "docker")


def spec(
    program: BalancerKind = "haproxy", mode: RunMode = "static-pod", node: Node = CP1, kind: str = "", **changes: Any
) -> NodeSpec:
    settings = {program: ComponentSettings(run_mode=mode)}
    made = make_spec(make_cluster(load_balancer=kind or program, components=settings), node, **changes)
    images = tuple(Artifact("image", name, "4" * 64, 1, f"docker.io/library/{name}:1") for name in PROGRAMS)
    balancer = Balancer(program, 8443, SERVERS) if node == CP1 else Balancer(program, 6443, SERVERS, "127.0.0.1")
    return msgspec.structs.replace(made, artifacts=(*made.artifacts, *images), balancer=balancer)


def balancing(made: NodeSpec) -> tuple[Resource, ...]:
    assert made.balancer is not None
    context, name = Context(made, FACTS), made.balancer.kind
    return run(component(name, context), made.cluster.component(name).run_mode, context)


@pytest.mark.parametrize("node", [CP1, W1], ids=lambda node: node.name)
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("program", PROGRAMS)
def test_one_comes_in_the_place_of_every_other(program: BalancerKind, mode: RunMode, node: Node) -> None:
    found = resources(spec(program, mode, node), FACTS)
    keys = [resource.key for resource in found]
    assert len(set(keys)) == len(keys)
    forms = {"static-pod": "static-pod {}", "systemd": "unit kubefort-{}.service", "docker": "container kubefort-{}"}
    ways = {(name, way): form.format(name) for name in PROGRAMS for way, form in forms.items()}
    mine = ways.pop((program, mode))
    runner = next(resource for resource in found if resource.key == mine)
    assert isinstance(runner, StaticPod | Unit | Container)
    assert set(runner.replaces) == {*ways.values()}
    assert not {*keys} & {*ways.values()}
    assert ("unit docker.service" in keys) == (mode == "docker")
    settings = next(resource for resource in found if isinstance(resource, LiveFile))
    assert keys.index(settings.key) < keys.index(mine)
    assert all(server.encode() in settings.content for server in SERVERS)


@pytest.mark.parametrize("program", PROGRAMS)
def test_it_runs_without_privileges(program: BalancerKind) -> None:
    pod = balancing(spec(program))[-1]
    container = balancing(spec(program, "docker"))[-1]
    assert isinstance(pod, StaticPod)
    assert b"runAsUser: 65534" in pod.manifest
    assert isinstance(container, Container)
    assert container.user == "65534"
    _, package, unit = balancing(spec(program, "systemd"))
    assert package == RequiredBinary(f"/usr/sbin/{program}", program)
    assert isinstance(unit, Unit)
    assert "DynamicUser=yes\n" in unit.content
    assert f"ExecStart=/usr/sbin/{program} " in unit.content


def test_other_settings_do_not_make_another_process() -> None:
    before = spec()
    assert before.balancer is not None
    after = msgspec.structs.replace(before, balancer=msgspec.structs.replace(before.balancer, servers=SERVERS[:1]))
    (old, *runs), (new, *still) = (balancing(each) for each in (before, after))
    assert old != new
    assert runs == still


def test_a_bundle_without_its_image_is_named() -> None:
    made = spec()
    lacking = msgspec.structs.replace(made, artifacts=tuple(a for a in made.artifacts if a.name != "haproxy"))
    with pytest.raises(InvalidInput, match="has no image haproxy") as caught:
        resources(lacking, FACTS)
    assert "--image docker.io/library/haproxy:" in caught.value.hint
    settings = {"haproxy": ComponentSettings(run_mode="systemd")}
    cluster = msgspec.structs.replace(lacking.cluster, components=settings)
    assert resources(msgspec.structs.replace(lacking, cluster=cluster), FACTS)


@pytest.mark.parametrize(
    ("kind", "control_plane", "worker"),
    [
        ("none", "https://10.30.0.11:6443", "https://10.30.0.100:6443"),
        ("haproxy", "https://10.30.0.11:6443", "https://10.30.0.100:8443"),
        ("local", "https://10.30.0.11:6443", "https://127.0.0.1:6443"),
    ],
)
def test_whom_kubelet_asks(kind: LoadBalancer, control_plane: str, worker: str) -> None:
    port = 8443 if kind == "haproxy" else 6443
    cluster = make_cluster(load_balancer=kind, endpoint=f"10.30.0.100:{port}")
    assert api_server(Context(make_spec(cluster, CP1), FACTS)) == control_plane
    assert api_server(Context(make_spec(cluster, W1), FACTS)) == worker


def test_the_virtual_ip_goes_by_what_clients_use() -> None:
    used, starting = spec(), spec(kind="none")
    assert vip_health(used).url == "https://10.30.0.11:8443/readyz"
    assert vip_health(used).server_name == "kubernetes"
    assert vip_health(starting).url == "https://10.30.0.11:6443/readyz"


@pytest.mark.parametrize(("stage", "asked"), [("etcd", False), ("control-plane", True), ("node", True)])
def test_its_health_is_asked_for_once_it_runs(stage: Any, asked: bool) -> None:
    assert ("haproxy" in [probe.component for probe in probes(spec(stage=stage))]) == asked
