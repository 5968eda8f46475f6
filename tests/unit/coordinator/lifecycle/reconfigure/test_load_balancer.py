"""Which hosts run a load balancer, which API servers it targets, and how its kind is changed."""

import asyncio
import contextlib
import ssl
from typing import Any

import msgspec
import pytest
from kubefort.errors import InvalidInput, Refused, Unavailable
from kubefort.kubeadm.run_modes import run_modes
from kubefort.model.hosts.spec import Balancer, NodeSpec
from kubefort.model.hosts.status import Facts
from kubefort.model.operations.operation import GateSettings, LoadBalancerArguments
from kubefort.model.settings.cluster import Cluster, LoadBalancer, Role
from kubefort.pki import identity
from kubefort.system import files
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import render
from kubefort_coordinator.core.engine.phase import DONE, Done
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord
from kubefort_coordinator.lifecycle.objects.phases import ApplyCoreComponents, ApplyObjects
from kubefort_coordinator.lifecycle.reconfigure.load_balancer import (
    OPERATION_TYPE,
    AddEndpointSANs,
    CheckEndpoint,
    StartBalancers,
    StopOldEndpoint,
    requested,
)
from kubefort_coordinator.lifecycle.rollout.shift_traffic import DrainApiServer, HandOverVirtualIP

from tests.explore.endpoints import Endpoints
from tests.explore.templates import OLD

HOSTS = ("cp1", "cp2", "cp3")
SERVERS = ("192.0.2.1", "192.0.2.2")


def host(name: str, number: int, role: Role = "control-plane", **changes: Any) -> HostRecord:
    facts = Facts(hostname=name, machine_id=name, address=f"192.0.2.{number}")
    record = HostRecord(name, role, facts.address, facts, number, stage="node", joined=True)
    return msgspec.structs.replace(record, **changes)


def spec(kind: LoadBalancer, of: str, *hosts: HostRecord, **record: Any) -> NodeSpec:
    cluster = Cluster("v1.36.2", load_balancer=kind)
    found = {each.name: each for each in (hosts or (host("a", 1), host("b", 2), host("w", 3, "worker")))}
    return render(ClusterRecord(cluster, "a", **record), iter(found.values()), found[of], ())


def balancer(kind: LoadBalancer, of: str, *hosts: HostRecord, **record: Any) -> Balancer | None:
    return spec(kind, of, *hosts, **record).balancer


@pytest.mark.parametrize(
    ("kind", "control_plane", "worker"),
    [
        ("none", None, None),
        ("external", None, None),
        ("haproxy", Balancer("haproxy", 8443, SERVERS), None),
        ("nginx", Balancer("nginx", 8443, SERVERS), None),
        ("local", None, Balancer("haproxy", 6443, SERVERS, "127.0.0.1")),
    ],
)
def test_balancer_of_each_role(kind: LoadBalancer, control_plane: Balancer | None, worker: Balancer | None) -> None:
    assert balancer(kind, "a") == control_plane
    assert balancer(kind, "w") == worker


def test_run_modes_include_the_balancer() -> None:
    worker = host("w", 3, "worker", run_modes={"haproxy": "docker"})
    assert run_modes(spec("local", "w", host("a", 1), worker))["haproxy"] == "docker"
    modes = dict.fromkeys(("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler"), "static-pod")
    assert {**modes, "nginx": "static-pod"}.items() <= run_modes(spec("nginx", "a")).items()


def test_backends_are_the_ready_api_servers() -> None:
    def servers(*hosts: HostRecord, **record: Any) -> tuple[str, ...]:
        found = balancer("haproxy", "a", *hosts, **record)
        assert found is not None
        return found.servers

    a, b = host("a", 1), host("b", 2)
    new = msgspec.structs.replace(b, joined=False)
    assert servers(a, b) == SERVERS
    assert servers(a, new) == SERVERS[:1], "a joining host must be ready first"
    assert servers(msgspec.structs.replace(a, joined=False), new) == SERVERS[:1], "falls back to the first host"
    assert servers(a, b, drained_api_server="a") == SERVERS[1:]
    assert servers(a, drained_api_server="a") == SERVERS[:1], "the only API server is never drained"
    assert servers(a, msgspec.structs.replace(b, stage="absent")) == SERVERS[:1]


@pytest.fixture
def cluster(simulate):
    return simulate(3, 1)


def change(cluster, **changes):
    settings = cluster.coordinator.records.require_cluster().cluster
    cluster.coordinator.publisher.update_cluster(cluster=msgspec.structs.replace(settings, **changes))


def test_endpoint_follows_the_load_balancer(cluster):
    for was, endpoint, to, given, found in (
        ("none", "192.0.2.250:6443", "haproxy", "", "192.0.2.250:8443"),
        ("haproxy", "192.0.2.250:8443", "nginx", "", "192.0.2.250:8443"),
        ("nginx", "api.example:8443", "none", "", "api.example:6443"),
        ("none", "api.example:443", "local", "", "api.example:443"),
        ("none", "192.0.2.250:6443", "external", "lb.example:443", "lb.example:443"),
        ("external", "lb.example:443", "haproxy", "", "192.0.2.250:8443"),
    ):
        change(cluster, load_balancer=was, endpoint=endpoint)
        arguments = LoadBalancerArguments(to, was, given)
        new = requested(cluster.coordinator, arguments)
        assert (new.load_balancer, new.endpoint) == (to, found)
        change(cluster, load_balancer=new.load_balancer, endpoint=new.endpoint)
        assert requested(cluster.coordinator, arguments) == new, "must be idempotent"


def test_phases_for_each_change_of_kind(cluster):
    def phases(was: LoadBalancer, to: LoadBalancer, endpoint: str = "") -> list[tuple[str, ...]]:
        return [
            (phase.name, phase.kind, *phase.hosts) if isinstance(phase, StartBalancers) else (phase.name, phase.host)
            for phase in OPERATION_TYPE.phases(LoadBalancerArguments(to, was, endpoint), cluster.coordinator)
            if phase.name not in ("record-health", "gate", "try-writes")
        ]

    first = ("add-endpoint-sans", "")
    names = (
        "switch-endpoint",
        ApplyObjects.name,
        ApplyCoreComponents.name,
        "wait-for-kube-proxy",
        "stop-old-endpoint",
    )
    after = [(name, "") for name in names]
    assert phases("none", "haproxy") == [first, *(("start-balancers", "haproxy", name) for name in HOSTS), *after]
    assert phases("none", "local") == [first, ("start-balancers", "haproxy", "w1"), *after]
    assert phases("haproxy", "none") == [first, *after]
    assert phases("haproxy", "external", "lb.example:443") == [
        ("check-addresses", ""),
        first,
        (CheckEndpoint.name, ""),
        *after,
    ]
    rolling = [((HandOverVirtualIP.name, name), ("start-balancers", "nginx", name)) for name in HOSTS]
    assert phases("haproxy", "nginx") == [first, *(phase for pair in rolling for phase in pair), *after]


@pytest.mark.parametrize("to", ["none", "nginx"])
def test_nodes_switch_only_in_the_window(cluster, to):
    arguments = LoadBalancerArguments(to, "haproxy", gate=GateSettings(windows=("Sun 01:00-02:00",)))
    names = [phase.name for phase in OPERATION_TYPE.phases(arguments, cluster.coordinator)]
    assert names[names.index("switch-endpoint") - 1] == "gate"


async def test_an_external_endpoint_must_lead_to_this_cluster(tmp_path):
    with contextlib.closing(Coordinator(tmp_path)) as coordinator:
        coordinator.records.put_cluster(ClusterRecord(Cluster(OLD, endpoint="192.0.2.1:6443"), "a"))
        pki, key = coordinator.pki, identity.new_key()
        pki.ensure_cluster_keys("ECDSA-P256")
        for ca, accepted in ((pki.cluster_ca("etcd"), False), (pki.cluster_ca("kubernetes"), True)):
            certificate = ca.sign(identity.new_csr(key, "api"), "api", usages=("server",), ip_addresses=["127.0.0.1"])
            files.write(tmp_path / "server.pem", key + certificate)
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(tmp_path / "server.pem")
            server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0, ssl=context)
            async with server:
                endpoint = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
                phase = CheckEndpoint(arguments=LoadBalancerArguments("external", "none", endpoint))
                assert (await phase.run(coordinator) is DONE) == accepted
        with pytest.raises(Unavailable):
            await phase.run(coordinator)


def test_a_disconnected_host_is_named_before_the_change(cluster):
    arguments = LoadBalancerArguments("none", "haproxy")
    assert OPERATION_TYPE.preview.warnings(arguments, cluster.coordinator) == ()
    cluster.stop_agent("w1")
    assert OPERATION_TYPE.preview.warnings(arguments, cluster.coordinator)[0].startswith("w1")


def test_old_balancer_runs_until_clients_have_switched(cluster):
    coordinator = cluster.coordinator

    def modes() -> list[str]:
        specs = [coordinator.publisher.spec(name) for name in (*HOSTS, "w1")]
        return [each.cluster.component("haproxy").run_mode if each.balancer else "" for each in specs]

    change(cluster, load_balancer="haproxy")
    arguments = LoadBalancerArguments("local", "haproxy", run_mode="docker")
    Endpoints(cluster)
    until_done(cluster, AddEndpointSANs(arguments=arguments))
    until_done(cluster, StartBalancers(kind="haproxy", arguments=arguments, hosts=("w1",)))
    both = [*["static-pod"] * 3, "docker"]
    assert modes() == both
    new = requested(coordinator, arguments)
    change(cluster, load_balancer=new.load_balancer, components=new.components)
    assert modes() == both
    until_done(cluster, StopOldEndpoint())
    assert modes() == ["", "", "", "docker"]


def test_drained_api_server_is_removed_from_the_backends(cluster):
    change(cluster, load_balancer="haproxy")
    until_done(cluster, DrainApiServer("cp2"))
    found = cluster.coordinator.publisher.spec("cp1").balancer
    assert found is not None
    assert found.servers == ("192.0.2.1", "192.0.2.3")


def until_done(cluster, phase):
    """Poll a phase as the runner does."""
    for _ in range(10):
        if isinstance(cluster.do(phase.run(cluster.coordinator)), Done):
            return
        cluster.wait(5)
    pytest.fail(f"{phase.name} still waits")


def test_invalid_changes_are_refused(cluster):
    with pytest.raises(InvalidInput, match="endpoint"):
        OPERATION_TYPE.admission.check(LoadBalancerArguments("external", "none"), cluster.coordinator)
    with pytest.raises(Refused, match=r"none.*nginx"):
        OPERATION_TYPE.admission.check(LoadBalancerArguments("haproxy", "nginx"), cluster.coordinator)
    with pytest.raises(Refused, match="no haproxy image") as caught:
        OPERATION_TYPE.admission.check(LoadBalancerArguments("haproxy", "none"), cluster.coordinator)
    assert f"kfctl bundle create {OLD} --image docker.io/library/haproxy:" in caught.value.hint
    OPERATION_TYPE.admission.check(LoadBalancerArguments("haproxy", "none", run_mode="systemd"), cluster.coordinator)
    change(cluster, load_balancer="haproxy", endpoint="api.example:8443")
    with pytest.raises(InvalidInput, match="8443 is the port of the load balancer"):
        OPERATION_TYPE.admission.check(
            LoadBalancerArguments("none", "haproxy", "api.example:8443"), cluster.coordinator
        )


def test_load_balancers_are_left_alone_if_only_the_endpoint_changes(cluster):
    change(cluster, load_balancer="haproxy")
    phases = OPERATION_TYPE.phases(LoadBalancerArguments("haproxy", "haproxy", "api.example:8443"), cluster.coordinator)
    assert not {StartBalancers.name, HandOverVirtualIP.name} & {each.name for each in phases}
