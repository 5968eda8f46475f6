"""The metrics port, with real TLS, kfctl and Prometheus."""

import asyncio
import contextlib
import dataclasses
import json
import socket
import ssl
import tempfile
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import grpc.aio
import httpx
import msgspec
import pytest
from kfctl.actions.access import metrics
from kfctl.actions.operation import perform
from kfctl.api import credentials
from kfctl.local import probes
from kubefort.errors import InvalidInput, Refused
from kubefort.model import document
from kubefort.model.hosts.status import Event
from kubefort.model.operations.operation import RotateFleetCAArguments
from kubefort.pki import identity
from kubefort.pki.ca import CertificateAuthority
from kubefort.pki.identity import Identity
from kubefort.system import paths, tls
from kubefort.system.retry import within
from kubefort.system.supervisor import Supervisor
from kubefort.v1 import control_pb2, fleet_pb2
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.store.sqlite import SqliteStore
from kubefort_coordinator.features.metrics import collect, endpoint
from kubefort_coordinator.features.metrics.endpoint import Endpoint
from kubefort_coordinator.lifecycle.replication.leadership import LeaderElection
from kubefort_coordinator.lifecycle.replication.replica import move

from tests.support.coordinator.loopback import LONG, Loopback
from tests.support.coordinator.records import CLUSTER, node
from tests.support.servers import prometheus
from tests.support.servers.processes import eventually, free_ports, run_process


@dataclass
class Served:
    loopback: Loopback
    election: LeaderElection
    endpoint: Endpoint

    def context(self, who: Identity | None) -> ssl.SSLContext:
        context = tls.client_context(self.loopback.operator.ca)
        if who is not None:
            with tempfile.NamedTemporaryFile("w") as file:
                file.write(who.certificate + who.key)
                file.flush()
                context.load_cert_chain(file.name)
        return context

    async def connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        return await asyncio.open_connection("127.0.0.1", self.endpoint.port, ssl=self.context(self.loopback.operator))

    async def get(self, who: Identity | None, path: str = "/metrics", method: str = "GET", **headers: str) -> Any:
        async with httpx.AsyncClient(verify=self.context(who), trust_env=False, timeout=LONG) as client:
            return await client.request(method, f"https://127.0.0.1:{self.endpoint.port}{path}", headers=headers)


@contextlib.asynccontextmanager
async def start(loopback: Loopback, port: int = 0) -> AsyncIterator[Served]:
    election = LeaderElection(
        loopback.directory / "state", "127.0.0.1", lambda _: loopback.coordinator, loopback.directory / "-"
    )
    election.serving, election.server = loopback.coordinator, loopback.server
    served = Served(loopback, election, Endpoint(election, port))
    task = asyncio.create_task(Supervisor(time_scale=0.01).run(served.endpoint))
    try:
        yield served
        assert not task.done()
    finally:
        task.cancel()
        await asyncio.wait({task})


@pytest.fixture
async def served(loopback: Loopback, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Served]:
    monkeypatch.setattr(endpoint, "REUSE_S_PER_BYTE", 0.0)
    async with start(loopback) as result:
        await within(LONG, result.endpoint.listening.wait())
        monkeypatch.setattr(paths, "METRICS_PORT", result.endpoint.port)
        yield result


async def test_only_a_current_operator_reads_metrics(served: Served) -> None:
    loopback = served.loopback
    host, viewer, key = await node(loopback), loopback.add_operator("viewer", "viewer"), identity.new_key()
    request = identity.new_csr(key, "")
    foreign = CertificateAuthority.from_key(identity.new_key(), "other").sign(request, "viewer", (identity.OPERATORS,))
    for who in (None, Identity(key, foreign, "")):
        with pytest.raises((httpx.TransportError, ssl.SSLError)):
            await served.get(who)
    other_key = Identity(key, loopback.coordinator.pki.fleet_ca.sign(request, "viewer", (identity.OPERATORS,)), "")
    assert [(await served.get(who)).status_code for who in (host.identity, other_key, viewer)] == [403, 403, 200]
    assert (await served.get(viewer, "/")).status_code == 404
    assert [(await served.get(viewer, method=each)).status_code for each in ("POST", "HEAD")] == [405, 405]
    loopback.coordinator.records.delete_operator("viewer")
    refused = await served.get(viewer)
    assert refused.status_code == 403
    assert "kubefort_" not in refused.text


async def test_follower_reports_only_itself_and_honors_revocation(served: Served) -> None:
    loopback, directory = served.loopback, served.election.directory
    await node(loopback)
    viewer = loopback.add_operator("viewer", "viewer")
    await loopback.stop()
    served.election.serving = served.election.server = None
    move(directory, paths.DATABASE, paths.REPLICA)
    text = (await served.get(viewer)).text
    assert "\nkubefort_coordinator_leader 0.0\n" in text
    assert 'kubefort_coordinator_store_info{store="etcd"}' in text
    assert "kubefort_host" not in text
    with contextlib.closing(SqliteStore(directory / paths.REPLICA.name)) as store:
        Records(store).delete_operator("viewer")
    assert (await served.get(viewer)).status_code == 403
    move(directory, paths.REPLICA, paths.DATABASE)
    await loopback.start()


async def test_only_a_control_plane_host_reads_the_status_of_a_follower(
    served: Served, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    loopback, election = served.loopback, served.election
    host = await node(loopback)
    monkeypatch.setattr(paths, "IDENTITY", tmp_path / "identity")
    assert host.identity is not None
    host.identity.save(paths.IDENTITY)
    loopback.coordinator.publisher.update_host(host.name, role="worker")
    assert (await probes.ask("127.0.0.1", "")).rejects
    loopback.coordinator.publisher.update_host(host.name, role="control-plane")
    await loopback.stop()
    election.serving = election.server = None
    move(election.directory, paths.DATABASE, paths.REPLICA)
    for election.sees_leader in (False, True):
        status = (await probes.ask("127.0.0.1", "")).replica
        assert status is not None
        assert ([*status.control_planes], status.sees_leader) == ([host.name], election.sees_leader)
    move(election.directory, paths.REPLICA, paths.DATABASE)
    await loopback.start()


async def test_calls_and_drift_are_counted_and_a_removed_host_vanishes(served: Served) -> None:
    loopback = served.loopback
    host = await node(loopback)
    async with loopback.control() as stub:
        with pytest.raises(grpc.aio.AioRpcError):
            await stub.DeleteToken(control_pb2.DeleteTokenRequest(id="nosuch"))
    async with host.stub() as stub:
        call = stub.Connect()
        await call.write(fleet_pb2.ConnectRequest(hello=fleet_pb2.Hello(protocol=1, time=time.time())))
        for reason in ("ChangeApplied", "DriftRepaired", "DriftRepaired"):
            await call.write(fleet_pb2.ConnectRequest(event=document.encode(Event(time.time(), "", reason, "x"))))
        await loopback.until(
            lambda: sum(each.source == "agent" for _, each in loopback.coordinator.records.events()) == 3
        )
        text = (await served.get(loopback.operator, **{"Accept-Encoding": "identity"})).text
    await asyncio.to_thread(prometheus.promtool, "check", "metrics", stdin=text)
    assert {
        "kubefort_coordinator_leader 1.0",
        'kubefort_host_connected{host="w-1"} 1.0',
        'kubefort_host_drift_repairs_total{host="w-1"} 2.0',
        'kubefort_resources_applied_total{reason="ChangeApplied"} 1.0',
        'kubefort_resources_applied_total{reason="DriftRepaired"} 2.0',
        'kubefort_coordinator_rpcs_started_total{method="DeleteToken"} 1.0',
        'kubefort_coordinator_unary_rpcs_finished_total{method="DeleteToken"} 1.0',
        'kubefort_coordinator_rpc_errors_total{code="PERMISSION_DENIED",method="DeleteToken"} 1.0',
    } <= {*text.splitlines()}
    loopback.coordinator.records.delete_host("w-1")
    assert "w-1" not in (await served.get(loopback.operator)).text


async def test_idle_and_malformed_clients_do_not_lock_out_a_scrape(served: Served) -> None:
    port = served.endpoint.port
    with contextlib.ExitStack() as stack:
        for number in range(200):
            client = stack.enter_context(socket.create_connection(("127.0.0.1", port), 5, ("127.0.0.2", 0)))
            client.send((b"", b"\x16", b"GET /metrics HTTP/1.1\r\n\r\n")[number % 3])
            await asyncio.sleep(0)
        for request in (b"\0\r\n\r\n", b"GET /" + b"a" * 20_000):
            reader, writer = await served.connect()
            writer.write(request)
            assert (await within(LONG, reader.read())).startswith(b"HTTP/1.1 400 ")
            writer.transport.abort()
        assert (await served.get(served.loopback.operator)).status_code == 200
        handlers = [each for each in asyncio.all_tasks() if "Endpoint._handle" in repr(each.get_coro())]
        assert 0 < len(handlers) <= endpoint.LIMITS.slots


async def test_taken_port_is_retried(loopback: Loopback) -> None:
    taken = socket.create_server(("127.0.0.1", 0))
    async with start(loopback, taken.getsockname()[1]) as served:
        await loopback.token()
        assert not served.endpoint.listening.is_set()
        taken.close()
        await within(LONG, served.endpoint.listening.wait())
        assert (await served.get(loopback.operator)).status_code == 200


async def test_a_connection_carries_one_request(served: Served) -> None:
    """Each scrape then has a handshake of its own, against the current CAs."""
    reader, writer = await served.connect()
    writer.write(2 * b"GET /metrics HTTP/1.1\r\nHost: a\r\n\r\n")
    assert (await within(LONG, reader.read())).count(b"HTTP/1.1 200 OK") == 1
    writer.transport.abort()


async def test_the_status_is_one_line_for_a_client_that_speaks_http_1_0(served: Served) -> None:
    await node(served.loopback)
    reader, writer = await served.connect()
    writer.write(b"GET /replica HTTP/1.0\r\n\r\n")
    head = await within(LONG, reader.readuntil(b"\r\n\r\n"))
    assert head.split()[1] == b"200"
    assert isinstance(json.loads(await within(LONG, reader.readuntil(b"\n"))), dict)
    writer.transport.abort()


async def test_a_large_response_arrives_whole_with_and_without_compression(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = b"".join(b"m %d\n" % number for number in range(400_000))
    monkeypatch.setattr(collect, "fleet", AsyncMock(return_value=text))
    for encoding in ("gzip", "identity"):
        response = await served.get(served.loopback.operator, **{"Accept-Encoding": encoding})
        assert response.headers.get("Content-Encoding", "identity") == encoding
        assert response.content.endswith(text)


async def test_a_scrape_that_overruns_is_closed_and_holds_up_no_other(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    collecting = asyncio.Event()
    deadline = asyncio.timeout(None)

    async def hang(_: object) -> None:
        collecting.set()
        await asyncio.Event().wait()

    with monkeypatch.context() as patch:
        patch.setattr(collect, "fleet", hang)
        timeout = asyncio.timeout
        patch.setattr(
            asyncio, "timeout", lambda seconds: deadline if seconds == endpoint.SCRAPE_S else timeout(seconds)
        )
        reader, writer = await served.connect()
        writer.write(b"GET /metrics HTTP/1.1\r\nHost: a\r\n\r\n")
        await within(LONG, collecting.wait())
    deadline.reschedule(0)
    assert await within(LONG, reader.read()) == b""
    writer.transport.abort()
    assert (await served.get(served.loopback.operator)).status_code == 200


async def test_an_operator_with_too_many_connections_loses_the_newest(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    collecting, may_finish = asyncio.Event(), asyncio.Event()

    async def slowly(_: object) -> bytes:
        collecting.set()
        await may_finish.wait()
        return b""

    monkeypatch.setattr(collect, "fleet", slowly)
    monkeypatch.setattr(endpoint, "SCRAPER", dataclasses.replace(endpoint.SCRAPER, connections=1))
    first = asyncio.create_task(served.get(served.loopback.operator))
    await within(LONG, collecting.wait())
    with pytest.raises(httpx.TransportError):
        await served.get(served.loopback.operator)
    may_finish.set()
    assert (await first).status_code == 200


async def test_setup_renews_and_exports_only_a_viewers_key(served: Served, tmp_path: Path) -> None:
    config, directory, records = served.loopback.config, tmp_path / "scrape", served.loopback.coordinator.records
    await metrics.setup(config, directory, "prometheus", "", dry_run=True)
    assert not directory.exists()
    assert records.operator("prometheus") is None
    assert (await metrics.setup(config, directory, "prometheus", "12", dry_run=False)).created
    own, client = directory / metrics.CONFIG, directory / metrics.CLIENT
    before = client.read_text()
    credentials.save(own, msgspec.structs.replace(credentials.read(own), renew_from=0.0))
    assert not (await metrics.setup(tmp_path / "none", directory, "ignored", "", dry_run=False)).created
    assert client.read_text() != before
    assert (client.stat().st_mode & 0o777, client.stat().st_gid) == (0o640, 12)

    with pytest.raises(InvalidInput):
        await metrics.setup(config, config.parent, "prometheus", "", dry_run=False)
    assert not (config.parent / metrics.CLIENT).exists()
    own.unlink()
    with pytest.raises(Refused):
        await metrics.setup(config, directory, "second", "", dry_run=False)
    assert records.operator("second") is None


@pytest.mark.slow
async def test_prometheus_keeps_scraping_through_a_rotation_of_the_fleet_ca(served: Served, tmp_path: Path) -> None:
    served.loopback.coordinator.records.put_cluster(CLUSTER)
    config, directory, address = served.loopback.config, tmp_path / "scrape", f"127.0.0.1:{free_ports(1)[0]}"
    done = await metrics.setup(config, directory, "prometheus", "", dry_run=False)
    settings = f"rule_files: [{json.dumps(str(prometheus.RULES))}]\n{done.config.replace('15s', '1s')}"
    (tmp_path / "prometheus.yml").write_text(settings)
    flags = (f"--config.file={tmp_path}/prometheus.yml", f"--storage.tsdb.path={tmp_path}/data")

    with run_process(tmp_path / "log", str(prometheus.binary()), *flags, f"--web.listen-address={address}") as process:

        async def scraped(up: int) -> None:
            expression = f"up == {up} and timestamp(up) > {time.time()}"

            async def attempt() -> None:
                assert await asyncio.to_thread(prometheus.query, address, expression)

            await eventually(attempt, process, but=httpx.HTTPError)

        await scraped(1)
        for each in prometheus.dashboard_queries():
            await asyncio.to_thread(prometheus.query, address, each)
        await perform(config, "rotate-fleet-ca", RotateFleetCAArguments(until="use"), LONG, "json")
        await scraped(1)
        await metrics.setup(config, directory, "prometheus", "", dry_run=False)
        await perform(config, "rotate-fleet-ca", RotateFleetCAArguments(), LONG, "json")
        assert served.loopback.coordinator.records.fleet_ca().version == 2
        await scraped(1)
        served.loopback.coordinator.records.delete_operator("prometheus")
        await scraped(0)
