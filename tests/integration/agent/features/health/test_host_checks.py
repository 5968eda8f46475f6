"""The agent's on-demand health check, against real sockets on loopback addresses."""

import asyncio
import contextlib
import socket
import ssl
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import grpc.aio
import msgspec
import pytest
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.hosts.status import Condition
from kubefort.model.reports.health import BUSY_GRACE_S
from kubefort.model.settings.cluster import Cluster, ComponentSettings
from kubefort.system import files
from kubefort.system.process import run
from kubefort_agent.core.components.probes import Probe
from kubefort_agent.core.reconcile.grace import GracePeriods
from kubefort_agent.core.watchers import probes
from kubefort_agent.features.health import cluster_ips, host_checks
from kubefort_agent.system.network import dns

API, DNS = "127.77.0.1", "127.77.0.10"
CLUSTER = Cluster("v1.34.3", service_subnets=("127.77.0.0/24",), components={"etcd": ComponentSettings("docker")})
SPEC = NodeSpec(1, CLUSTER, Node("cp1", "127.0.0.1", "control-plane"), "node")


@dataclass
class Network(asyncio.DatagramProtocol):
    """Cluster DNS and the `kubernetes` Service. DNS ignores the first `drop` queries."""

    ca_file: Path
    api: asyncio.Server
    address: str = API
    code: int = 0
    drop: int = 0
    transport: Any = field(init=False)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport

    def datagram_received(self, data: bytes, addr: tuple[str | Any, int]) -> None:
        self.drop -= 1
        if self.drop < 0:
            code = self.code if b"\x0akubernetes\x07default\x03svc\x07cluster\x05local\0" in data else 3
            header = data[:2] + bytes([0x85, code, 0, 1, 0, 1, 0, 0, 0, 0])
            record = bytes.fromhex("c00c 0001 0001 0000001e 0004") + socket.inet_aton(self.address)
            self.transport.sendto(header + data[12:] + record, addr)

    async def reasons(self, cluster: Cluster = CLUSTER) -> list[str]:
        return [
            check.name
            for check in await cluster_ips.check_services(cluster, self.ca_file, GracePeriods(self.ca_file.parent))
        ]


@contextlib.asynccontextmanager
async def serving_dns(network: Network, address: str) -> AsyncIterator[None]:
    other = Network(network.ca_file, network.api)
    transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(lambda: other, (address, dns.PORT))
    with contextlib.closing(transport):
        yield


@pytest.fixture
async def network(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Network]:
    certificate, key = tmp_path / "ca.crt", tmp_path / "key"
    request = (
        f"req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=a -addext subjectAltName=IP:{API}"
    )
    await run("openssl", *request.split(), "-out", str(certificate), "-keyout", str(key))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    api = await asyncio.start_server(lambda _, writer: writer.transport.abort(), API, 0, ssl=context)
    served = Network(certificate, api)
    transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(lambda: served, (DNS, 0))
    monkeypatch.setattr(dns, "PORT", transport.get_extra_info("sockname")[1])
    monkeypatch.setattr(cluster_ips, "HTTPS_PORT", api.sockets[0].getsockname()[1])
    monkeypatch.setattr(cluster_ips, "ATTEMPT_INTERVAL_S", 0.01)
    yield served
    api.close()
    transport.close()


@pytest.mark.parametrize(
    ("changes", "reasons"),
    [({}, []), ({"drop": 3}, []), ({"code": 2}, ["DNSLookupFailed"]), ({"address": "127.0.0.9"}, ["DNSLookupFailed"])],
)
async def test_dns_must_return_the_api_address(network: Network, changes: dict[str, Any], reasons: list[str]) -> None:
    vars(network).update(changes)
    assert await network.reasons() == reasons


@pytest.mark.parametrize(
    "changes",
    [
        {"kubelet": {"clusterDNS": ["127.78.0.10"]}},
        {"components": {"kubelet": ComponentSettings(extra_args={"cluster-dns": "127.78.0.10"})}},
    ],
)
async def test_the_node_local_dns_server_of_pods_is_checked(network: Network, changes: dict[str, Any]) -> None:
    cluster = msgspec.structs.replace(CLUSTER, **changes)
    assert await network.reasons(cluster) == ["NodeLocalDNSFailed"]
    network.transport.close()
    assert await network.reasons(cluster) == ["DNSLookupFailed", "NodeLocalDNSFailed"]
    async with serving_dns(network, "127.78.0.10"):
        assert await network.reasons(cluster) == []


async def test_the_dns_service_may_have_another_address(network: Network) -> None:
    cluster = msgspec.structs.replace(CLUSTER, kubelet={"clusterDNS": ["127.77.0.3"]})
    assert await network.reasons(cluster) == ["DNSLookupFailed"]
    network.transport.close()
    async with serving_dns(network, "127.77.0.3"):
        assert await network.reasons(cluster) == []


@pytest.mark.parametrize("value", [None, [], [7], ["dns.example"], "10.0.0.1", {"a": 1}])
async def test_a_cluster_dns_setting_without_an_address_is_ignored(network: Network, value: object) -> None:
    assert await network.reasons(msgspec.structs.replace(CLUSTER, kubelet={"clusterDNS": value})) == []


async def test_dns_is_not_checked_if_the_operator_runs_it(network: Network) -> None:
    network.transport.close()
    assert await network.reasons(msgspec.structs.replace(CLUSTER, dns="none")) == []


async def test_refused_connections_fail_both_checks(network: Network) -> None:
    network.transport.close()
    network.api.close()
    assert await network.reasons() == ["DNSLookupFailed", "ServiceUnreachable"]


async def test_frozen_servers_fail_both_checks(network: Network, monkeypatch: pytest.MonkeyPatch) -> None:
    network.drop = 100
    monkeypatch.setattr(cluster_ips, "TIMEOUT_S", 0.3)
    with socket.create_server((API, 0)) as frozen:
        monkeypatch.setattr(cluster_ips, "HTTPS_PORT", frozen.getsockname()[1])
        assert await network.reasons() == ["DNSTimeout", "ServiceUnreachable"]


async def test_a_host_without_a_route_to_services_reports_a_warning() -> None:
    code = (
        "import asyncio, pathlib; from kubefort.model.settings.cluster import Cluster;"
        "from kubefort_agent.features.health.cluster_ips import GracePeriods, check_services;"
        "found = asyncio.run(check_services(Cluster('v1.34.3'), pathlib.Path(), GracePeriods()));"
        "print(*[(str(c.name), c.severity) for c in found])"
    )
    assert (await run("unshare", "--net", sys.executable, "-c", code)).stdout == "('NoRouteToServices', 'warning')\n"


async def test_a_running_grpc_server_passes_as_containerd(tmp_path: Path) -> None:
    files.write(tmp_path / "run/containerd/directory", "")
    server = grpc.aio.server()
    server.add_insecure_port(f"unix:{tmp_path}/run/containerd/containerd.sock")
    await server.start()
    try:
        found = await host_checks.check_components(
            SPEC, [Probe("kubelet", "http://127.0.0.1:1/")], tmp_path, GracePeriods(tmp_path)
        )
    finally:
        await server.stop(None)
    assert [(each.name, each.ok) for each in found] == [("kubelet", False), ("containerd", True)]


async def test_frozen_processes_are_found_although_the_last_report_was_healthy(
    network: Network, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A frozen process is a socket that listens and never accepts."""
    monkeypatch.setenv("PATH", str(tmp_path))  # this machine's containerd has nothing to do with the test host
    monkeypatch.setattr(probes, "TIMEOUT", 0.3)
    files.write(tmp_path / "etc/kubernetes/pki/ca.crt", network.ca_file.read_text())
    (tmp_path / "run/containerd").mkdir(parents=True)
    with contextlib.ExitStack() as stack:
        for path in ("run/containerd/containerd.sock", "run/docker.sock"):
            stack.enter_context(socket.create_server(str(tmp_path / path), family=socket.AF_UNIX))
        port = stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
        cluster = msgspec.structs.replace(SPEC.cluster, kube_proxy={"healthzBindAddress": f"127.0.0.1:{port}"})
        wanted = [Probe(name, f"http://127.0.0.1:{port}/") for name in ("kubelet", "etcd")]
        reported = (Condition("kubelet", False, since=5.0, log=("panic",)), Condition("etcd", True))
        found = await host_checks.check_host(
            msgspec.structs.replace(SPEC, cluster=cluster), wanted, reported, tmp_path, GracePeriods(tmp_path)
        )
    assert [(each.name, each.ok, each.since, each.log) for each in found.conditions] == [
        ("kubelet", False, 5.0, ("panic",)),
        *((name, False, 0.0, ()) for name in ("etcd", "containerd", "docker")),
    ]
    assert [check.name for check in found.checks] == ["KubeProxyUnhealthy"]


def overload(root: Path) -> None:
    files.write(root / "proc/loadavg", "9000.00 20.00 10.00 2/900 4242\n")


async def test_timeouts_on_a_busy_host_are_unknown_until_they_persist(
    network: Network, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(probes, "TIMEOUT", 0.05)
    monkeypatch.setattr(cluster_ips, "TIMEOUT_S", 0.1)
    files.write(tmp_path / "etc/kubernetes/pki/ca.crt", network.ca_file.read_text())
    (tmp_path / "run/containerd").mkdir(parents=True)
    overload(tmp_path)
    now, network.drop = [0.0], 100
    grace = GracePeriods(tmp_path, lambda: now[0])
    with (
        socket.create_server(str(tmp_path / "run/containerd/containerd.sock"), family=socket.AF_UNIX),
        socket.create_server((API, 0)) as slow,
    ):
        port = slow.getsockname()[1]
        monkeypatch.setattr(cluster_ips, "HTTPS_PORT", port)
        cluster = msgspec.structs.replace(SPEC.cluster, kube_proxy={"healthzBindAddress": f"{API}:{port}"})
        spec = msgspec.structs.replace(SPEC, cluster=cluster)
        wanted = [Probe("kubelet", f"http://{API}:{port}/"), Probe("kube-scheduler", "http://127.0.0.1:1/")]
        first = await host_checks.check_host(spec, wanted, (), tmp_path, grace)
        now[0] = BUSY_GRACE_S
        later = await host_checks.check_host(spec, wanted, (), tmp_path, grace)
    assert first.busy
    assert [each.name for each in first.conditions if each.unknown] == ["kubelet", "containerd"]
    assert [each.name for each in first.conditions if each.failed] == ["kube-scheduler"]  # it refuses connections
    assert [(each.name, each.severity) for each in first.checks] == [("HealthUnknown", "warning")] * 3
    assert all(each.failed for each in later.conditions)
    assert [each.name for each in later.checks] == ["KubeProxyUnhealthy", "DNSTimeout", "ServiceUnreachable"]


@pytest.mark.parametrize(
    ("busy", "answers", "expected"),
    [
        (False, [None, "200 OK\r\n\r\nok"], "ok"),
        (False, [None, None], "failed"),
        (True, [None, None], "unknown"),
        (True, ["500 Error\r\n\r\n[+]ping ok\n[-]etcd failed: reason withheld"], "unknown"),
        (False, ["500 Error\r\n\r\n[+]ping ok\n[-]etcd failed: reason withheld"], "failed"),
        (True, ["500 Error\r\n\r\n[-]etcd failed: reason withheld\n[-]shutdown failed"], "failed"),
        (True, ["503 Unavailable\r\n\r\nno leader"], "failed"),
    ],
)
async def test_what_a_probe_concludes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, busy: bool, answers: list[str | None], expected: str
) -> None:
    """Each connection gets the next answer. None is silence, and only then is the timeout short."""
    left = [*answers]
    monkeypatch.setattr(probes, "TIMEOUT", 30.0 if left[0] else 0.05)

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        answer = left.pop(0) if left else None
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError):
            await reader.readuntil(b"\r\n\r\n")
            if answer is None:
                await reader.read()
            else:
                writer.write(f"HTTP/1.0 {answer}".encode())

    attempt = probes.ComponentProber._attempt

    def counted(self: probes.ComponentProber, probe: Probe) -> Condition | Exception:
        found = attempt(self, probe)
        monkeypatch.setattr(probes, "TIMEOUT", 30.0 if answers[-1] else 0.05)
        return found

    monkeypatch.setattr(probes.ComponentProber, "_attempt", counted)
    if busy:
        overload(tmp_path)
    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        with contextlib.closing(probes.ComponentProber(tmp_path)) as prober:
            (found,) = await prober.check([Probe("x", f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/")])
    assert [name for name in ("ok", "unknown", "failed") if getattr(found, name)] == [expected]
