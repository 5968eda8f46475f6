"""`kfctl restore` against a real coordinator and simulated hosts. Only systemd and the network are replaced."""

import asyncio
import contextlib
import json
import re
import shutil
import sqlite3
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import pytest
from click.testing import CliRunner
from kfctl.actions.recovery import leaderless
from kfctl.api import credentials
from kfctl.api.credentials import Operator
from kfctl.local import coordinator_setup, disks, enrolment, probes, this_host
from kfctl.main import cli
from kubefort.errors import Refused, Unavailable
from kubefort.model.hosts.status import NodeStatus
from kubefort.model.operations.etcd_operation import SnapshotArguments
from kubefort.model.operations.operation import Loss, OperationState
from kubefort.system import files, paths
from kubefort_coordinator.core.clients.etcd.client import EtcdClusterMember, MemberStatus
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.features.backups.backup import take_over
from kubefort_coordinator.features.backups.records import require_snapshot
from kubefort_coordinator.features.restore import etcd as etcd_restore
from kubefort_coordinator.features.restore.feature import Restore
from msgspec.structs import replace

from tests.support.coordinator.fakes import FakeEtcd
from tests.support.coordinator.restores import KEY, admit_root, back_up, forge, lose_and_restore
from tests.support.coordinator.running import Running, serving
from tests.support.coordinator.world import LONG, World


class Etcd(FakeEtcd):
    """An etcd whose only running member is on cp-2. It has no quorum until a restore starts a new cluster."""

    def __init__(self, world: World) -> None:
        super().__init__()
        self.world = world

    def of(self, *_: HostRecord) -> Etcd:
        records = self.world.coordinator.records
        token = records.require_cluster().etcd_token
        new = [each for each in records.hosts() if token and each.etcd and each.etcd.token == token]
        self.found([(each.name, f"https://{each.address}:2380") for each in new[:1]])
        return self

    async def members(self) -> tuple[EtcdClusterMember, ...]:
        if not self.members_:
            raise Unavailable("no leader")
        return await super().members()

    async def status(self, endpoint: str) -> MemberStatus:
        if "192.0.2.2" not in endpoint:
            raise Unavailable("no answer")
        return MemberStatus(endpoint, 1, "3.6.13", 1, 1 if self.members_ else 0, 1, 1, False, ())


@dataclass
class Shell:
    """Root's shell on cp-2."""

    running: Running
    config: Path

    @property
    def world(self) -> World:
        return self.running.world

    async def restore(self, *words: str, input: str = "") -> tuple[int, list[str], str]:
        """Return the exit code, the announced actions and the standard error."""
        arguments = ["--kfctl-config", str(self.config), "restore", *words, "--timeout=60s", "-o", "json"]
        result = await asyncio.to_thread(CliRunner().invoke, cli, arguments, input=input, catch_exceptions=False)
        lines = (json.loads(each) for each in result.stdout.splitlines() if each.startswith("{"))  # others are logs
        return result.exit_code, [each["action"] for each in lines if each["type"] == "plan"], result.stderr

    async def start_coordinator(self) -> Operator:
        await self.world.start()
        admit_root(self.world)
        operator = credentials.admitted(self.world.fleet_address, self.world.operator)
        credentials.save(self.config, operator)
        return operator

    async def lose_majority(self) -> None:
        for name in ("cp-1", "cp-3"):
            await self.world.host_named(name).stop()
        await self.world.until(lambda: self.world.coordinator.sessions.connected_count == 2)
        etcd, install = Etcd(self.world), self.world.patch

        def patch(coordinator: Coordinator) -> None:
            install(coordinator)
            coordinator.etcd = etcd.of  # type: ignore[method-assign,assignment]

        self.world.patch = patch
        self.world.coordinator.etcd = etcd.of  # type: ignore[method-assign,assignment]

    def operations(self) -> list[tuple[str, str]]:
        found = (each.state for each in self.world.coordinator.records.operations())
        return [(each.kind, each.status) for each in found if each.kind not in ("bootstrap", "etcd-snapshot")]

    def restored_from(self) -> Sequence[object]:
        """Return the snapshot, or None for its own data, of the restore that cp-2 was given."""
        restores = (each.etcd.restore for each in self.world.host_named("cp-2").specs if each.etcd)
        return [each.snapshot for each in restores if each][:1]


@pytest.fixture
async def shell(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Shell]:
    async def report(world: World) -> None:
        """Repeat each status, as agents do every 10 s. A simulated host that has diverged sends none by itself."""
        while True:
            await asyncio.sleep(0.05)
            for host in world.hosts:
                session = world.coordinator.sessions.session(host.name)
                if session.connections:
                    with contextlib.suppress(sqlite3.ProgrammingError):  # the coordinator has just stopped
                        status = session.status or NodeStatus(host.generation, True, host.facts)
                        world.coordinator.sessions.status(host.name, status)

    async def is_reachable(address: str, *_: float) -> bool:
        return False

    async def nothing(*_: object) -> list[str]:
        return []

    async def address(*_: object, **__: object) -> str:
        return "127.0.0.1"

    state = tmp_path / "state"
    for name in ("RUN", "INCOMING", "SPEC", "IDENTITY", "COORDINATORS"):
        monkeypatch.setattr(paths, name, tmp_path / name)
    monkeypatch.setattr(paths, "COORDINATOR", state)
    monkeypatch.setattr(paths, "DATABASE", state / paths.DATABASE.name)
    monkeypatch.setattr(paths, "ETCD_DATA", tmp_path / "etcd")
    (paths.ETCD_DATA / "member").mkdir(parents=True)
    binary = Path(sys.executable).with_name(coordinator_setup.BINARY)
    files.write(tmp_path / "coordinator", f'#!/bin/sh\nexec {binary} --state-dir {state} "$@"\n', 0o755)
    monkeypatch.setattr(coordinator_setup, "BINARY", str(tmp_path / "coordinator"))
    monkeypatch.setattr(coordinator_setup, "open_ports", nothing)
    monkeypatch.setattr(this_host, "hostname", lambda: "cp-2")
    monkeypatch.setattr(this_host, "require_root", lambda _: None)
    monkeypatch.setattr(this_host, "advertise_address", address)
    monkeypatch.setattr(disks, "require_data", lambda *_: None)
    monkeypatch.setattr(probes, "listening", nothing)
    monkeypatch.setattr(probes, "is_reachable", is_reachable)
    monkeypatch.setattr(etcd_restore, "UNREACHABLE_S", 0.0)
    monkeypatch.setattr(leaderless, "ELECTION_S", 0.0)
    monkeypatch.setattr("kfctl.actions.recovery.restore.AGENTS_S", LONG)
    monkeypatch.setattr("kubefort_coordinator.features.restore.etcd.POLL_INTERVAL_S", 0.05)
    async with serving(tmp_path) as running:
        await running.bootstrap()
        await running.end((await running.start("etcd-snapshot", SnapshotArguments("good"))).id)
        result = Shell(running, tmp_path / "kfctl.json")
        credentials.save(result.config, credentials.admitted(running.world.fleet_address, running.world.operator))
        reporting = asyncio.create_task(report(running.world))
        yield result
        reporting.cancel()


async def test_only_named_hosts_are_lost_and_the_survivor_is_preferred(shell: Shell) -> None:
    assert (await shell.restore("--yes"))[:2] == (0, [])
    await shell.lose_majority()
    code, actions, errors = await shell.restore("--yes")
    assert (code, actions, "--lost cp-1,cp-3" in errors) == (1, [], True)
    assert (await shell.restore("--lost=cp-1,cp-3", "--dry-run"))[:2] == (0, ["restore-etcd"])
    assert (await shell.restore("--lost=cp-1,cp-3", input="n\n"))[:2] == (1, ["restore-etcd"])
    assert shell.operations() == []
    assert (await shell.restore("--lost=cp-1,cp-3", input="y\n"))[:2] == (0, ["restore-etcd"])
    assert (await shell.restore("--lost=cp-1,cp-3", "--yes"))[:2] == (0, [])
    assert (shell.operations(), shell.restored_from()) == ([("etcd-restore", "succeeded")], [None])
    assert {each.name for each in shell.world.coordinator.records.hosts() if each.power.before_restore} == {
        "cp-1",
        "cp-3",
    }


async def test_root_gets_a_new_key_if_its_own_is_from_the_backup(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    async def admit(*_: object) -> None:
        loop.call_soon_threadsafe(admit_root, shell.world)

    loop = asyncio.get_running_loop()
    monkeypatch.setattr(coordinator_setup, "coordinator", admit)
    await back_up(shell.running)
    with monkeypatch.context() as patched:
        patched.setattr("tests.support.coordinator.restores.admit_root", lambda _: None)
        await lose_and_restore(shell.running)
    assert (await shell.restore("--yes"))[:2] == (1, []), "only the default file is replaced"
    monkeypatch.setattr(paths, "OPERATOR_CONFIG", shell.config)
    assert (await shell.restore("--dry-run"))[:2] == (0, ["confirm"])
    assert not any(each.local_key for each in shell.world.coordinator.records.operators())
    assert (await shell.restore("--yes"))[:2] == (0, ["confirm"])


async def test_the_operators_of_a_restored_cluster_are_confirmed_only_on_request(shell: Shell) -> None:
    records = shell.world.coordinator.records
    admit_root(shell.world)
    shell.world.coordinator.publisher.update_cluster(operators_unconfirmed=True)
    assert (await shell.restore("--snapshot=good", "--discard-current-data", "--dry-run"))[:2] == (0, ["restore-etcd"])
    assert (await shell.restore(input="n\n"))[:2] == (1, ["confirm"])
    assert records.are_operators_unconfirmed()
    assert (await shell.restore(input="y\n"))[:2] == (0, ["confirm"])
    assert not records.are_operators_unconfirmed()


async def test_the_losses_of_a_preview_come_before_the_question(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    def with_loss(state: OperationState, _: object) -> OperationState:
        return replace(state, losses=(Loss("data", "the-loss"),))

    monkeypatch.setattr("kubefort_coordinator.core.api.control.with_live_warnings", with_loss)
    code, _, errors = await shell.restore("--snapshot=good", "--discard-current-data", input="n\n")
    assert (code, "the-loss" in errors) == (1, True), errors


async def test_a_restore_of_a_snapshot_continues_after_a_failure(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(*_: object) -> None:
        raise Refused("disk full")

    await shell.lose_majority()
    with monkeypatch.context() as patched:
        patched.setattr(etcd_restore.RestoreEtcd, "run", fail)
        assert (await shell.restore("--lost=cp-1,cp-3", "--snapshot=good", "--yes"))[:2] == (1, ["restore-etcd"])
    coordinator = shell.world.coordinator
    assert {*Restore().describe_hosts(coordinator, coordinator.records.hosts())} == {"cp-1", "cp-3"}, "they stay off"
    assert (await shell.restore("--yes"))[:2] == (0, ["resume"])
    assert Restore().describe_hosts(coordinator, coordinator.records.hosts()) == {}
    assert shell.operations() == [("etcd-restore", "succeeded")]
    assert shell.restored_from() == [require_snapshot(shell.world.coordinator.records, "good").data]


async def test_one_command_restores_the_coordinator_and_then_etcd(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    world, loop, directory = shell.world, asyncio.get_running_loop(), shell.world.directory

    async def start(*_: object, **__: object) -> Operator:
        if not attempts:
            attempts.append(1)
            raise Unavailable("the service does not start")
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(shell.start_coordinator(), loop))

    async def address(near: Sequence[str]) -> str:
        return "127.0.0.1" if "127.0.0.1" in near else pytest.fail("the default route may not reach the cluster")

    attempts = list[int]()
    monkeypatch.setattr(this_host, "advertise_address", address)
    monkeypatch.setattr(coordinator_setup, "coordinator", start)
    await back_up(shell.running)
    world.coordinator.publisher.update_host("w-1", ignored_checks=("Mem",))
    await world.delivered()
    await shell.lose_majority()
    await world.stop()
    shutil.rmtree(paths.COORDINATOR)
    files.write(directory / "key", KEY)
    words = [str(directory / "file"), f"--identity={directory / 'key'}", f"--bundle={directory / 'bundle'}", "--yes"]
    words.append("--allow-unverified-backup")

    code, _, errors = await shell.restore(*words)
    assert (code, "--lost cp-1,cp-3,127.0.0.1" in errors, paths.COORDINATOR.exists()) == (1, True, False), errors
    words.append("--lost=cp-1,cp-3,127.0.0.1")
    assert (await shell.restore(*words))[:2] == (4, ["coordinator"])
    code, actions, errors = await shell.restore(*words)
    assert (code, actions) == (0, ["start", "confirm", "restore-etcd"]), errors
    assert (shell.restored_from(), world.host_named("w-1").specs[-1].ignored_checks) == ([None], ("Mem",))
    assert (await shell.restore(*words))[:2] == (0, []), "the same command again discards nothing"
    assert (await shell.restore(input="y\n"))[:2] == (0, ["sync"])
    assert world.host_named("w-1").specs[-1].ignored_checks == ()


async def test_a_surviving_host_verifies_the_backup_with_its_own_ca(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def attempt(name: str, *words: str) -> tuple[int, list[str], str]:
        lost = "--lost=cp-1,cp-3,127.0.0.1"
        return await shell.restore(str(directory / name), f"--identity={directory / 'key'}", lost, *words, input="n\n")

    world, directory = shell.world, shell.world.directory
    own = world.coordinator.pki.ca_cert_hash
    await back_up(shell.running)
    forge(directory / "file", directory / "forged", KEY)
    await world.stop()
    shutil.rmtree(paths.COORDINATOR)
    files.write(directory / "key", KEY)
    _, actions, errors = await attempt("file")
    assert (actions, own in errors) == (["coordinator"], True), "with nothing to check against, it says so and asks"
    assert (await attempt("forged", "--yes"))[:2] == (1, [])
    assert (await attempt("forged", "--yes", f"--ca-cert-hash={own}", "--allow-unverified-backup"))[:2] == (1, [])
    monkeypatch.setattr(
        "kfctl.actions.recovery.backup.enrolled", lambda: enrolment.EnrolledHost(world.operator, "", True)
    )
    assert (await attempt("forged", "--yes"))[:2] == (1, [])
    _, actions, errors = await attempt("file")
    assert (actions, own in errors, paths.COORDINATOR.exists()) == (["coordinator"], False, False)


@pytest.fixture
async def leaderless_shell(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> Shell:
    world, loop = shell.world, asyncio.get_running_loop()

    async def restart(_: str, check: Callable[[], Awaitable[None]]) -> None:
        await check()
        monkeypatch.setattr(coordinator_setup, "is_replica", lambda: False)
        take_over(paths.COORDINATOR, "127.0.0.1")
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(shell.start_coordinator(), loop))

    await shell.lose_majority()
    await world.stop()
    monkeypatch.setattr(coordinator_setup, "is_replica", lambda: True)
    monkeypatch.setattr(probes, "restart_alone", restart)
    return shell


async def test_take_over_needs_the_silent_hosts_and_consent_and_leaves_etcd_alone(leaderless_shell: Shell) -> None:
    async def run(*words: str, input: str = "") -> tuple[int, list[str]]:
        arguments = ["--kfctl-config", str(leaderless_shell.config), "coordinator", "take-over", *words, "-o", "json"]
        result = await asyncio.to_thread(CliRunner().invoke, cli, arguments, input=input, catch_exceptions=False)
        return result.exit_code, re.findall(r'"status": "([\w-]+)"', result.stdout)

    assert await run("--without=cp-1", "--yes") == (1, [])
    assert await run("--without=cp-1,cp-3", "--dry-run") == (0, ["dry-run"])
    assert await run("--without=cp-1,cp-3", input="n\n") == (1, [])
    assert await run("--without=cp-1,cp-3", input="y\n") == (0, ["taken-over"])
    assert await run("--yes") == (0, ["unchanged"])
    assert leaderless_shell.operations() == []


async def test_without_a_leader_this_host_takes_over_first(leaderless_shell: Shell) -> None:
    shell = leaderless_shell
    lost = "--lost=cp-1,cp-3,127.0.0.1"
    assert (await shell.restore("--yes"))[:2] == (1, [])
    assert (await shell.restore(lost, input="n\n"))[:2] == (1, ["take-over"])
    code, actions, errors = await shell.restore(lost, "--yes")
    assert (code, actions, shell.restored_from()) == (0, ["take-over", "restore-etcd"], [None]), errors
