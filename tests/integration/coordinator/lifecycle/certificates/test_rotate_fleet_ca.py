"""Rotate the fleet CA with real TLS, real agents and kfctl's real client."""

import asyncio
import json
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path

import grpc
import grpc.aio
import pytest
from kfctl.actions.operation import perform, watch_operation
from kfctl.api import credentials
from kfctl.api.client import Client, UntrustedServer, connect
from kfctl.local.enrolment import EnrolledHost, JoinTarget, can_verify
from kubefort.errors import Refused, Unavailable
from kubefort.model.operations.operation import OperationState, RotateFleetCAArguments
from kubefort.pki import fleet_ca, identity
from kubefort.pki.identity import Identity
from kubefort.system import files, paths
from kubefort.system.process import run
from kubefort.system.retry import backoff, within
from kubefort_agent.agent import Agent
from kubefort_coordinator.core.api.fleet_ca import MAX_OPERATOR_KEYS
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import Done, Outcome, Phase
from kubefort_coordinator.core.pki import operators
from kubefort_coordinator.core.state.records.documents import OperatorRecord
from kubefort_coordinator.core.util import encryption
from kubefort_coordinator.lifecycle.backups import backup, backup_coverage
from kubefort_coordinator.lifecycle.certificates import rotate_fleet_ca
from kubefort_coordinator.lifecycle.replication.store_phases import ROOT, ensure_keys

from tests.support.coordinator.agent import NOTHING, no_checks
from tests.support.coordinator.loopback import LONG, Loopback
from tests.support.coordinator.records import CLUSTER

KIND = rotate_fleet_ca.NAME
KFCTL = (sys.executable, "-c", "from kfctl.main import main; main()")


@dataclass
class Fleet:
    """A coordinator, the kfctl.json of its admin, and real agents."""

    loopback: Loopback
    config: Path
    agents: dict[str, tuple[Agent, asyncio.Task[None]]] = field(default_factory=dict)

    def identity_directory(self, name: str) -> Path:
        return self.loopback.directory / name / "var/lib/kubefort/identity"

    async def enrol(self, name: str) -> None:
        loopback = self.loopback
        host = next((each for each in loopback.hosts if each.name == name), None) or loopback.host(name)
        token = loopback.coordinator.tokens.create("worker", host=name)
        await host.enrol(token, pin=loopback.coordinator.pki.ca_cert_hash)
        assert host.identity is not None
        host.identity.save(self.identity_directory(name))
        files.write(
            loopback.directory / name / "etc/kubefort/agent.yaml", f"coordinator: ['{loopback.fleet_address}']\n"
        )
        for each in loopback.coordinator.records.operations():
            if each.state.kind == "join":  # these agents install nothing
                loopback.server.runner.abort(each.state.id)

    async def start(self, name: str) -> None:
        agent = Agent(NOTHING, no_checks, self.loopback.directory / name)
        self.agents[name] = agent, asyncio.create_task(agent.run())
        await self.loopback.until(lambda: self.loopback.coordinator.sessions.session(name).connections > 0)

    def operator(self, name: str) -> Path:
        key, coordinator, config = (
            identity.new_key(),
            self.loopback.coordinator,
            self.loopback.directory / f"{name}.json",
        )
        signed = coordinator.pki.fleet_ca.sign(identity.new_csr(key, name), name, (identity.OPERATORS,))
        who = Identity(key, signed, coordinator.pki.fleet_bundle)
        coordinator.records.put_operator(OperatorRecord(name, (who.key_hash,), "viewer"))
        credentials.save(config, credentials.admitted(self.loopback.fleet_address, who))
        return config

    async def rotate(self, arguments: RotateFleetCAArguments = RotateFleetCAArguments()) -> None:  # noqa: B008
        await perform(self.config, KIND, arguments, LONG, "json")

    def state(self) -> OperationState | None:
        return next((each for each in reversed(self.loopback.server.runner.states()) if each.kind == KIND), None)

    def waits_for(self, host: str) -> bool:
        state = self.state()
        return state is not None and any(each.waiting_for.startswith(f"{host} ") for each in state.phases)

    def assert_rotated(self, version: int, *hosts: str) -> None:
        coordinator = self.loopback.coordinator
        assert (coordinator.records.fleet_ca().version, coordinator.records.fleet_ca().step) == (version, "")
        (ca,) = fleet_ca.certificates(coordinator.pki.fleet_bundle)
        clients = {name: Identity.load(self.identity_directory(name)) for name in hosts}
        for who in (*clients.values(), credentials.read(self.config).identity):
            assert who.ca == ca
            identity.load_certificate(who.certificate).verify_directly_issued_by(identity.load_certificate(ca))
        for name, who in clients.items():
            assert coordinator.records.require_host(name).key_hashes == (who.key_hash,)


@pytest.fixture
async def fleet(loopback: Loopback, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Fleet]:
    """Yield a fleet with the connected host w-1."""
    monkeypatch.setattr("kubefort_agent.core.link.stream.backoff", lambda *_: backoff(0.05, 0.2))
    loopback.coordinator.records.put_cluster(CLUSTER)
    result = Fleet(loopback, loopback.config)
    await result.enrol("w-1")
    await result.start("w-1")
    yield result
    for agent, task in result.agents.values():
        agent._stop.set()
        await within(LONG, task)


async def works(config: Path) -> bool:
    async with connect(config) as client:
        return bool((await client.overview()).fleet_cas)


async def test_kfctl_rotates_and_the_old_key_is_rejected(fleet: Fleet) -> None:
    loopback, pki = fleet.loopback, fleet.loopback.coordinator.pki
    stolen, stolen_server, first_id = pki.fleet_ca, pki.server("127.0.0.1"), pki.fleet_id
    host_key = Identity.load(fleet.identity_directory("w-1")).key
    await loopback.token("worker")

    async def kfctl(*arguments: str) -> str:
        command = (*KFCTL, "--kfctl-config", str(fleet.config), "certs", *arguments, "-o", "json")
        return (await run(*command, timeout=LONG)).stdout

    async with Client(credentials.read(fleet.config)) as opened_before:
        planned = await opened_before.start(KIND, RotateFleetCAArguments(), dry_run=True)
        assert planned.warnings
        assert not list((loopback.directory / "state/pki").glob("*.v2.*"))
        events = opened_before.events("", follow=True)
        await anext(events)
        assert json.loads((await kfctl("rotate", "fleet-ca", "--yes")).splitlines()[-1])["status"] == "succeeded"
        with pytest.raises(Refused):
            await within(LONG, _drain(events))
        with pytest.raises((Refused, Unavailable)):
            await opened_before.overview()

    fleet.assert_rotated(2, "w-1")
    assert Identity.load(fleet.identity_directory("w-1")).key != host_key
    assert pki.server("127.0.0.1")[0] != stolen_server[0]
    assert (loopback.coordinator.records.tokens(), pki.fleet_id) == ([], first_id)
    (listed,) = json.loads(await kfctl("list"))
    assert listed["certificate"]["notAfter"] == identity.not_after(pki.fleet_ca.certificate)

    # As a client: TLS rejects a certificate from the old CA, even for a key that the coordinator admits.
    admin = credentials.read(fleet.config).identity
    forged = stolen.sign(identity.new_csr(admin.key, ""), "admin", (identity.OPERATORS,))
    async with Client(credentials.admitted(loopback.fleet_address, Identity(admin.key, forged, admin.ca))) as client:
        with pytest.raises(Unavailable):
            await client.overview()
    with pytest.raises(Refused):
        await asyncio.to_thread(identity.fetch_ca, loopback.enrolment_address, loopback.pin, LONG)

    # As the coordinator: neither the agent's identity nor the operator's accepts it.
    impostor = grpc.aio.server()
    pair = stolen_server[0].encode(), stolen_server[1].encode()
    port = impostor.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([pair]))
    await impostor.start()
    for who in (admin, Identity.load(fleet.identity_directory("w-1"))):
        async with Client(credentials.admitted(f"127.0.0.1:{port}", who)) as client:
            with pytest.raises(UntrustedServer):
                await client.overview()
    await impostor.stop(None)


async def _drain(events: AsyncIterator[object]) -> None:
    async for _ in events:
        pass


async def test_coordinator_restarts_after_the_work_of_each_phase(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each phase is interrupted before its end is journalled, so it also runs twice."""
    reached: asyncio.Queue[str] = asyncio.Queue()
    interrupted: set[str] = set()

    def interrupt(kind: type[Phase]) -> None:
        work = kind.run

        async def run_and_hang(self: Phase, coordinator: Coordinator) -> Outcome:
            outcome = await work(self, coordinator)
            if isinstance(outcome, Done) and kind.name not in interrupted:
                interrupted.add(kind.name)
                reached.put_nowait(kind.name)
                await asyncio.Event().wait()
            return outcome

        monkeypatch.setattr(kind, "run", run_and_hang)

    phases = rotate_fleet_ca.phases(RotateFleetCAArguments(), fleet.loopback.coordinator)
    for phase in phases:
        interrupt(type(phase))
    id = fleet.loopback.server.runner.begin(KIND, RotateFleetCAArguments(), requested_by="operator/admin").id

    async def restart() -> None:
        for phase in phases:
            assert await reached.get() == phase.name
            await fleet.loopback.stop()
            await fleet.loopback.start()

    await within(LONG, asyncio.gather(watch_operation(fleet.config, id, LONG, "json"), restart()))
    fleet.assert_rotated(2, "w-1")


async def test_offline_host_is_awaited_until_it_returns_or_is_revoked_and_can_be_readmitted(fleet: Fleet) -> None:
    loopback = fleet.loopback
    await fleet.enrol("late")
    await fleet.enrol("gone")
    watching = asyncio.create_task(fleet.rotate())
    await fleet.start("late")
    await loopback.until(lambda: fleet.waits_for("gone"))
    assert loopback.coordinator.pki.ca_cert_hash == loopback.pin
    async with connect(fleet.config) as client:
        await client.revoke_host("gone")
    await watching
    fleet.assert_rotated(2, "w-1", "late")

    target = JoinTarget("127.0.0.1", loopback.enrolment_port, "", loopback.coordinator.pki.ca_cert_hash)
    for name, verifies in (("gone", False), ("late", True)):  # `kfctl join` sees that both belong to this cluster
        member = EnrolledHost(Identity.load(fleet.identity_directory(name)), loopback.fleet_address, True)
        assert await can_verify(member, target) is verifies
    await fleet.enrol("gone")
    await fleet.start("gone")
    await fleet.rotate()
    fleet.assert_rotated(3, "w-1", "late", "gone")


async def test_operators_renew_and_hosts_enrol_between_the_steps(fleet: Fleet) -> None:
    loopback = fleet.loopback
    active, absent, copy = fleet.operator("active"), fleet.operator("absent"), loopback.directory / "copy.json"
    files.write(copy, active.read_bytes())
    await fleet.rotate(RotateFleetCAArguments("use"))
    assert await works(active)
    assert await works(copy)
    async with connect(fleet.config) as client:
        assert "FleetCARotationUnfinished" in {each.reason for each in (await client.overview()).findings}
        (warning, *_) = (await client.start(KIND, RotateFleetCAArguments(), dry_run=True)).warnings
    assert ("absent" in warning, "active" in warning) == (True, False)
    assert loopback.coordinator.pki.ca_cert_hash == loopback.pin  # earlier join commands still work
    await fleet.enrol("new")
    await fleet.start("new")
    backup.write(
        loopback.directory / "state", loopback.directory / "backup.age", encryption.public_key(encryption.new_key())
    )

    await fleet.rotate()
    fleet.assert_rotated(2, "w-1", "new")
    state = fleet.state()
    assert state is not None
    assert [each.name for each in state.phases if "absent" in each.warnings] == ["reissue-hosts", "retire-fleet-ca"]
    for config in (active, copy):
        assert await works(config)
        assert credentials.read(config).identity.ca == loopback.coordinator.pki.fleet_bundle
    with pytest.raises(UntrustedServer):
        await works(absent)
    last = backup_coverage.last_backup(loopback.directory / "state", loopback.coordinator.records)
    assert last is not None
    assert last.changed == ("fleet CA", "operators")


async def test_root_on_coordinator_hosts_gets_a_new_key(fleet: Fleet) -> None:
    coordinator, directory = fleet.loopback.coordinator, fleet.loopback.directory / "state" / paths.LOCAL_OPERATOR
    coordinator.records.put_operator(OperatorRecord("root", (coordinator.pki.ensure_ha_keys(1, "root"),), "admin"))
    before = Identity.load(directory)
    await fleet.rotate()
    after, record = Identity.load(directory), coordinator.records.operator("root")
    assert record is not None
    assert record.key_hashes == (after.key_hash,) != (before.key_hash,)
    assert after.ca == coordinator.pki.fleet_bundle
    async with Client(credentials.admitted(fleet.loopback.fleet_address, after)) as client:
        await client.overview()


async def test_return_to_etcd_keeps_the_renewed_key_and_the_role_of_root(fleet: Fleet) -> None:
    loopback, records = fleet.loopback, fleet.loopback.coordinator.records
    ensure_keys(loopback.coordinator, 1)
    config, local = loopback.directory / "root.json", Identity.load(loopback.directory / "state" / paths.LOCAL_OPERATOR)
    credentials.save(config, credentials.admitted(loopback.fleet_address, local))
    await fleet.rotate(RotateFleetCAArguments("use"))
    assert await works(config)
    await fleet.rotate()
    operators.set_role(records, ROOT, "viewer", force=False, dry_run=False)
    before = records.operator(ROOT)
    ensure_keys(loopback.coordinator, 2)
    assert records.operator(ROOT) == before
    assert await works(config)


@pytest.mark.parametrize("name_reused", [False, True])
async def test_return_to_etcd_never_admits_the_revoked_key_of_root(loopback: Loopback, name_reused: bool) -> None:
    records, directory = loopback.coordinator.records, loopback.directory / "state" / paths.LOCAL_OPERATOR
    ensure_keys(loopback.coordinator, 1)
    revoked = Identity.load(directory).key_hash
    records.delete_operator(ROOT)
    if name_reused:
        records.put_operator(OperatorRecord(ROOT, ("another",), "viewer"))
    ensure_keys(loopback.coordinator, 2)
    root = records.operator(ROOT)
    assert root is not None
    assert root.key_hashes == (Identity.load(directory).key_hash,) != (revoked,)


async def test_old_operator_key_registers_a_bounded_number_of_keys(fleet: Fleet) -> None:
    stale = credentials.read(fleet.operator("viewer"))
    await fleet.rotate(RotateFleetCAArguments("use"))
    records = fleet.loopback.coordinator.records
    keys = (stale.identity.key_hash, *map(str, range(MAX_OPERATOR_KEYS - 1)))
    records.put_operator(OperatorRecord("viewer", keys, "viewer"))
    async with Client(stale) as client:
        await client.renew(identity.new_csr(identity.new_key(), ""))
        with pytest.raises(Refused):
            await client.renew(identity.new_csr(identity.new_key(), ""))


@pytest.mark.parametrize("writes", range(4))
def test_identity_is_whole_after_a_crash_at_any_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, writes: int
) -> None:
    old, new, write, left = Identity("a", "b", "c"), Identity("x", "y", "z"), files.write, iter(range(writes))
    old.save(tmp_path)

    def write_or_crash(path: Path, content: str, mode: int) -> None:
        if next(left, None) is None:
            raise InterruptedError
        write(path, content, mode)

    monkeypatch.setattr(files, "write", write_or_crash)
    with pytest.raises(InterruptedError):
        new.replace(tmp_path)
    assert Identity.load(tmp_path) == (new if writes else old)
