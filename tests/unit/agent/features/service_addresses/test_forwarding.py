import asyncio
from collections.abc import Collection
from pathlib import Path

import pytest
from kubefort import findings
from kubefort.model.hosts.spec import Node, VipKeyReference
from kubefort.model.network import vip_services
from kubefort.model.network.service_addresses import ServiceAddress
from kubefort.model.network.vip_services import Forwarding
from kubefort.model.settings.cluster import Failover
from kubefort.system.process import Output
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.core.watchers.watcher import Scope
from kubefort_agent.features.service_addresses import address_status, forwarding
from kubefort_agent.features.service_addresses.forwarding import ForwardingWatcher, destinations
from kubefort_agent.system import Host

from tests.support.agent.specs import make_cluster, make_spec

NODE = Node("w1", "127.0.0.1", "worker")


@pytest.mark.parametrize(
    ("listing", "expected"),
    [
        ('-A KUBE-SERVICES -d 10.0.0.20/32 -p tcp -m comment --comment "a/b loadbalancer IP" -j X', {"10.0.0.20"}),
        ("-A KUBE-SERVICES -s 10.0.0.20/32 -d fd00::20/128 -p udp -j X", {"fd00::20"}),
        ("elements = { 10.0.0.2 . tcp . 80 : goto a,\n\tfd00::2 . udp . 53 : goto b }", {"10.0.0.2", "fd00::2"}),
        ("5: kube-ipvs0    inet 10.0.0.20/32 scope global kube-ipvs0", {"10.0.0.20"}),
        ("-N KUBE-SERVICES", set()),
    ],
)
def test_destinations_of_each_proxy_mode(listing: str, expected: set[str]) -> None:
    assert destinations(listing) == expected


@pytest.mark.parametrize("node", [NODE, Node("w1", "::1", "worker", second_address=NODE.address)])
async def test_an_address_needs_rules_and_a_local_one_an_endpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, node: Node
) -> None:
    endpoints = 0

    async def programmed(mode: str, addresses: Collection[str]) -> set[str]:
        return {"10.0.0.1", "10.0.0.2"}

    async def health(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b'HTTP/1.0 503 Service Unavailable\r\n\r\n{"service": {}, "localEndpoints": %d}' % endpoints)
        writer.close()

    monkeypatch.setattr(forwarding, "programmed", programmed)
    monkeypatch.setattr(forwarding, "_WAIT_S", 60)
    server = await asyncio.start_server(health, NODE.address)
    ports = {"10.0.0.1": 0, "10.0.0.2": server.sockets[0].getsockname()[1], "10.0.0.3": 0}
    shared = tuple(ServiceAddress(each, "a/b", health_check_node_port=port) for each, port in ports.items())
    spec, watch = (
        make_spec(make_cluster(), node, service_addresses=shared),
        ForwardingWatcher(Scope(Host(tmp_path), StatusReporter("w1"), lambda: None)),
    )
    path = tmp_path / vip_services.FORWARDING_PATH.relative_to("/")
    path.parent.mkdir(parents=True)

    async def check() -> Forwarding:
        await watch.poll(spec)
        return vip_services.load_forwarding(path)

    assert await check() == Forwarding(ready=frozenset({"10.0.0.1"}))
    endpoints = 1
    assert await check() == Forwarding(ready=frozenset({"10.0.0.1", "10.0.0.2"}))
    server.close()
    assert await check() == Forwarding(ready=frozenset({"10.0.0.1"}), unsure=frozenset({"10.0.0.2"}))
    path.unlink()  # A reboot.
    assert await check() == Forwarding(ready=frozenset({"10.0.0.1"}))


ADDRESS = frozenset({"10.0.0.1"})


def forwarding_file(root: Path) -> Path:
    """Write a file that says that the host forwards ADDRESS."""
    path = root / vip_services.FORWARDING_PATH.relative_to("/")
    path.parent.mkdir(parents=True)
    path.write_text('{"ready": ["10.0.0.1"]}')
    return path


async def test_a_slow_kube_proxy_changes_nothing_until_it_answers_or_its_time_is_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers: asyncio.Queue[bool] = asyncio.Queue()
    monkeypatch.setattr(forwarding, "has_endpoint", lambda *_: answers.get())
    monkeypatch.setattr(forwarding, "programmed", lambda *_: asyncio.Event().wait())
    monkeypatch.setattr(forwarding, "_WAIT_S", 0.01)
    path, watch = (
        forwarding_file(tmp_path),
        ForwardingWatcher(Scope(Host(tmp_path), StatusReporter("w1"), lambda: None)),
    )
    shared = (ServiceAddress("10.0.0.1", "a/b", health_check_node_port=30000),)

    async def checks(limit: int) -> Forwarding:
        cluster = make_cluster(failover=Failover(reset_after_seconds=limit))
        for _ in range(10):
            await watch.poll(make_spec(cluster, NODE, service_addresses=shared))
        return vip_services.load_forwarding(path)

    assert await checks(300) == Forwarding(ready=ADDRESS)
    answers.put_nowait(True)
    assert await checks(0) == Forwarding(unsure=ADDRESS)
    assert await checks(300) == Forwarding(unsure=ADDRESS)
    answers.put_nowait(False)
    assert await checks(300) == Forwarding()


@pytest.mark.parametrize(("code", "ready"), [(4, ADDRESS), (-9, ADDRESS), (1, frozenset())])
async def test_rules_that_cannot_be_listed_are_not_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int, ready: frozenset[str]
) -> None:
    async def run(*argv: str, check: bool) -> Output:
        return Output(code, "", "")

    monkeypatch.setattr(forwarding, "run", run)
    monkeypatch.setattr(forwarding, "_WAIT_S", 60)
    path, shared = forwarding_file(tmp_path), (ServiceAddress("10.0.0.1", "a/b"),)
    await ForwardingWatcher(Scope(Host(tmp_path), StatusReporter("w1"), lambda: None)).poll(
        make_spec(make_cluster(), NODE, service_addresses=shared)
    )
    assert vip_services.load_forwarding(path) == Forwarding(ready=ready)


async def test_a_process_that_keeps_not_responding_is_a_warning(tmp_path: Path) -> None:
    shared = (ServiceAddress("10.0.0.1", "a/b"),)
    spec = make_spec(make_cluster(), NODE, service_addresses=shared, service_key=VipKeyReference(1, "key"))
    report = StatusReporter("w1")
    watch = address_status.ServiceAddressWatcher(Scope(Host(tmp_path), report, lambda: spec))
    await watch.check_and_report()
    assert report.status().warnings == ()
    for _ in range(10):
        await watch.check_and_report()
    assert [each.name for each in report.status().warnings] == [findings.ADDRESSES_NOT_SERVED.id]
