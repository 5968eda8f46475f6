"""The resources of a host whose spec has a load balancer."""

import re
from typing import Any

import msgspec
import pytest
from kubefort.errors import InvalidInput
from kubefort.model.hosts.spec import Artifact, Balancer, BalancerKind, Node, NodeSpec, SmokeTestSpec
from kubefort.model.settings.cluster import ComponentSettings, Failover, LoadBalancer, RunMode
from kubefort.model.settings.defaults import CURRENT, FIRST
from kubefort_agent.core.components import component
from kubefort_agent.core.components.component import Context
from kubefort_agent.core.components.kubelet import api_server
from kubefort_agent.core.components.probes import probes
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.container import DockerContainer
from kubefort_agent.core.resources.live_file import LiveFile
from kubefort_agent.core.resources.required_binary import RequiredBinary
from kubefort_agent.core.resources.smoke_test import SmokeTest
from kubefort_agent.core.resources.static_pod import StaticPod
from kubefort_agent.core.resources.unit import Unit
from kubefort_agent.core.runmodes import run
from kubefort_agent.desired import resources
from kubefort_agent.features.virtual_ip.resources import vip_health
from kubefort_agent.system.facts import HostFacts

from tests.support.agent.specs import CP1, W1, make_cluster, make_spec

FACTS = HostFacts(containerd_version="1.7.24")
SERVERS = ("10.30.0.11", "10.30.0.12")
KINDS: tuple[BalancerKind, ...] = ("haproxy", "nginx")
MODES: tuple[RunMode, ...] = ("static-pod", "systemd", "docker")


def spec(
    balancer_kind: BalancerKind = "haproxy",
    mode: RunMode = "static-pod",
    node: Node = CP1,
    kind: str = "",
    **changes: Any,
) -> NodeSpec:
    settings = {balancer_kind: ComponentSettings(run_mode=mode)}
    made = make_spec(make_cluster(load_balancer=kind or balancer_kind, components=settings), node, **changes)
    images = tuple(Artifact("image", name, "4" * 64, 1, f"docker.io/library/{name}:1") for name in KINDS)
    balancer = (
        Balancer(balancer_kind, 8443, SERVERS) if node == CP1 else Balancer(balancer_kind, 6443, SERVERS, "127.0.0.1")
    )
    return msgspec.structs.replace(made, artifacts=(*made.artifacts, *images), balancer=balancer)


def balancing(made: NodeSpec) -> tuple[Resource, ...]:
    assert made.balancer is not None
    context, name = Context(made, FACTS), made.balancer.kind
    return run(component(name, context), made.cluster.component(name).run_mode, context)


@pytest.mark.parametrize("node", [CP1, W1], ids=lambda node: node.name)
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("balancer_kind", KINDS)
def test_balancer_replaces_all_other_balancers_and_run_modes(
    balancer_kind: BalancerKind, mode: RunMode, node: Node
) -> None:
    found = resources(spec(balancer_kind, mode, node), FACTS)
    keys = [resource.key for resource in found]
    assert len(set(keys)) == len(keys)
    forms = {"static-pod": "static-pod {}", "systemd": "unit kubefort-{}.service", "docker": "container kubefort-{}"}
    ways = {(name, way): form.format(name) for name in KINDS for way, form in forms.items()}
    mine = ways.pop((balancer_kind, mode))
    runner = next(resource for resource in found if resource.key == mine)
    assert isinstance(runner, StaticPod | Unit | DockerContainer)
    assert set(runner.replaces) == {*ways.values()}
    assert not {*keys} & {*ways.values()}
    assert ("unit docker.service" in keys) == (mode == "docker")
    settings = next(resource for resource in found if isinstance(resource, LiveFile))
    assert keys.index(settings.key) < keys.index(mine)
    assert all(server.encode() in settings.content for server in SERVERS)


@pytest.mark.parametrize("balancer_kind", KINDS)
def test_balancer_runs_unprivileged(balancer_kind: BalancerKind) -> None:
    pod = balancing(spec(balancer_kind))[-1]
    container = balancing(spec(balancer_kind, "docker"))[-1]
    assert isinstance(pod, StaticPod)
    assert b"runAsUser: 65534" in pod.manifest
    assert isinstance(container, DockerContainer)
    assert container.user == "65534"
    _, package, unit = balancing(spec(balancer_kind, "systemd"))
    assert package == RequiredBinary(f"/usr/sbin/{balancer_kind}", balancer_kind)
    assert isinstance(unit, Unit)
    assert "DynamicUser=yes\n" in unit.content
    assert f"ExecStart=/usr/sbin/{balancer_kind} " in unit.content


def test_configuration_change_does_not_restart_the_balancer() -> None:
    before = spec()
    assert before.balancer is not None
    after = msgspec.structs.replace(before, balancer=msgspec.structs.replace(before.balancer, servers=SERVERS[:1]))
    (old, *runs), (new, *still) = (balancing(each) for each in (before, after))
    assert old != new
    assert runs == still


def test_missing_balancer_image_is_reported_with_a_hint() -> None:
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
def test_kubelet_api_server_by_load_balancer(kind: LoadBalancer, control_plane: str, worker: str) -> None:
    port = 8443 if kind == "haproxy" else 6443
    cluster = make_cluster(load_balancer=kind, endpoint=f"10.30.0.100:{port}")
    assert api_server(Context(make_spec(cluster, CP1), FACTS)) == control_plane
    assert api_server(Context(make_spec(cluster, W1), FACTS)) == worker


def test_vip_health_check_follows_the_client_path() -> None:
    used, starting = spec(), spec(kind="none")
    assert vip_health(used).url == "https://10.30.0.11:8443/readyz"
    assert vip_health(used).server_name == "kubernetes"
    assert vip_health(starting).url == "https://10.30.0.11:6443/readyz"


def test_failover_settings_reach_the_checks_without_a_restart() -> None:
    before = spec()
    after = msgspec.structs.replace(before, cluster=msgspec.structs.replace(before.cluster, failover=Failover(5, 20)))
    (old, *runs), (new, *still) = (balancing(each) for each in (before, after))
    assert (old != new, runs == still) == (True, True)
    direct, balanced = vip_health(msgspec.structs.replace(after, balancer=None)), vip_health(after)
    assert (direct.move_after_s, direct.reset_after_s, direct.etcd) == (5, 20, ("127.0.0.1", 2379))
    assert (balanced.move_after_s, balanced.reset_after_s, balanced.etcd) == (10, 25, None)


@pytest.mark.parametrize(("stage", "asked"), [("etcd", False), ("control-plane", True), ("node", True)])
def test_balancer_is_probed_from_the_stage_at_which_it_runs(stage: Any, asked: bool) -> None:
    assert ("haproxy" in [probe.component for probe in probes(spec(stage=stage))]) == asked


@pytest.mark.parametrize(
    ("defaults_version", "mode", "version", "is_distinct"),
    [
        (CURRENT, "static-pod", "3.2", True),
        (FIRST, "static-pod", "3.2-alpine", False),
        (FIRST, "static-pod", "3.4-alpine", True),
        (FIRST, "docker", "3.3.1", True),
        (FIRST, "systemd", "3.0.11", False),
        (FIRST, "systemd", "3.4.1", True),
    ],
)
def test_haproxy_sections_share_a_name_only_on_older_hosts_whose_haproxy_accepts_that(
    *, defaults_version: int, mode: RunMode, version: str, is_distinct: bool
) -> None:
    image = Artifact("image", "haproxy", "1" * 64, 1, f"registry.example:5000/haproxy:{version}")
    wanted = msgspec.structs.replace(spec("haproxy", mode), defaults_version=defaults_version, artifacts=(image,))
    facts = HostFacts(haproxy_version=version if mode == "systemd" else "3.4.1")
    (file,) = component("haproxy", Context(wanted, facts)).settings
    assert isinstance(file, LiveFile)
    names = re.findall(r"^(?:frontend|backend) (\S+)", file.content.decode(), re.MULTILINE)
    assert (len(set(names)) == len(names)) == is_distinct


@pytest.mark.parametrize("kind", KINDS)
def test_the_smoke_test_gets_the_configuration_that_the_new_image_will_run(kind: BalancerKind) -> None:
    image = Artifact("image", kind, "9" * 64, 1, f"docker.io/library/{kind}:3.4")
    wanted = msgspec.structs.replace(spec(kind), smoke_test=SmokeTestSpec("1", (image,)))
    (test,) = [resource for resource in resources(wanted, FACTS) if isinstance(resource, SmokeTest)]
    (file,) = component(kind, Context(msgspec.structs.replace(wanted, artifacts=(image,)), FACTS)).settings
    assert isinstance(file, LiveFile)
    assert test.config is not None
    assert (test.config.path, test.config.content) == (file.path, file.content)
