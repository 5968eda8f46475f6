"""Rolling reboots of simulated hosts: order, exactly one reboot each, pauses, crashes and the schedule."""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import grpc.aio
import pytest
from kubefort.model.hosts import reasons
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import NodeStatus, Pending
from kubefort.model.operations.operation import (
    ApplyArguments,
    ConfigureArguments,
    GateSettings,
    NodeArguments,
    OperationState,
)
from kubefort.model.operations.reboot import RebootArguments
from kubefort.model.settings.cluster import RebootSchedule
from kubefort_coordinator.core.phases import cordon
from kubefort_coordinator.features.apply.planner import PLANNER
from kubefort_coordinator.features.reboot.schedule import due
from msgspec.structs import replace

from tests.support.coordinator.crash_injection import Killer, live_through
from tests.support.coordinator.running import Running
from tests.support.coordinator.upgrade import ALL_HOSTS, ENTRIES, cluster, pod


@dataclass
class Machines:
    """What the hosts do with a request. A host in `dead` stops reporting instead of returning from its reboot."""

    running: Running
    log: list[str] = field(default_factory=list)
    required: dict[str, str] = field(default_factory=dict)
    after_update: dict[str, str] = field(default_factory=dict)
    after_boot: dict[str, str] = field(default_factory=dict)
    broken: set[str] = field(default_factory=set)
    dead: set[str] = field(default_factory=set)
    updates: set[tuple[str, int]] = field(default_factory=set)

    def boot_id(self, name: str) -> str:
        return f"boot-{sum(line.split()[:2] == ['reboot', name] for line in self.log)}"

    def act(self, name: str, spec: NodeSpec, status: NodeStatus) -> NodeStatus:
        request = spec.reboot
        if request and request.action == "update" and (name, request.id) not in self.updates:
            self.updates.add((name, request.id))
            self._record("update", name)
            self.required[name] = self.after_update.get(name, "")
        if request and request.action == "update" and name in self.broken:
            return replace(status, converged=False, pending=(Pending("", reasons.PACKAGE_INSTALL_FAILED, "E: 404"),))
        if request and request.boot_id == self.boot_id(name):
            self._record("reboot", name)
            self.required[name] = self.after_boot.get(name, "")
        if name in self.dead and self.boot_id(name) != "boot-0":
            return replace(status, observed_generation=0)
        return replace(status, boot_id=self.boot_id(name), reboot_required=(*self.required.get(name, "").split(),))

    def _record(self, action: str, name: str) -> None:
        cordoned = self.running.fakes.kubernetes.nodes[name]["spec"].get("unschedulable")
        self.log.append(f"{action} {name}" + ("" if cordoned else " without a drain"))

    async def report(self) -> None:
        coordinator = self.running.world.coordinator
        coordinator.publisher.publish(force=[host.name for host in self.running.world.hosts])
        await self.running.world.until(
            lambda: (
                not any(
                    coordinator.sessions.not_converged(host.name, coordinator.publisher.generation(host.name))
                    for host in self.running.world.hosts
                )
            )
        )

    async def reboot(self, *hosts: str, **options: Any) -> OperationState:
        return await self.run(RebootArguments(hosts=hosts, all=not hosts, **options))

    async def run(self, arguments: RebootArguments) -> OperationState:
        state = await self.running.start("reboot", replace(arguments, gate=GateSettings(0.0)))
        return await self.running.end(state.id) if state.id else state

    async def resume(self, id: str) -> OperationState:
        self.running.world.server.runner.resume(id)
        return await self.running.end(id)


async def machines(running: Running, entries: Any = ENTRIES, **required: str) -> Machines:
    await cluster(running, entries)
    found = Machines(running, required={name.replace("_", "-"): why for name, why in required.items()})
    for host in running.world.hosts:
        host.fault = partial(found.act, host.name)
    await found.report()
    return found


SMALL = (ENTRIES[0], *ENTRIES[3:])


async def test_the_only_node_reboots_without_a_drain_unless_a_pod_would_be_lost(running: Running) -> None:
    hosts, api = await machines(running, ENTRIES[:1]), running.fakes.kubernetes
    api.pods += [pod("web", "cp-1"), pod("bare", "cp-1", owner="")]
    api.budgets["web"] = "no"
    state = await hosts.reboot()
    assert (state.status, "default/bare" in state.error, hosts.log) == ("failed", True, [])
    api.pods.pop()
    assert (await hosts.resume(state.id)).status == "succeeded"
    assert (hosts.log, api.log) == (["reboot cp-1 without a drain"], [])


async def test_each_host_reboots_once_in_order_and_gets_its_cordon_state_back(running: Running) -> None:
    hosts = await machines(running)
    running.fakes.kubernetes.nodes["w-1"]["spec"]["unschedulable"] = True
    state = await hosts.reboot()
    assert (state.status, hosts.log) == ("succeeded", [f"reboot {name}" for name in ALL_HOSTS])
    cordons = [f"{verb} {name}" for name in ALL_HOSTS if name != "w-1" for verb in ("cordon", "uncordon")]
    assert running.fakes.kubernetes.log == cordons
    assert not any(running.world.coordinator.publisher.spec(name).reboot for name in ALL_HOSTS)
    await hosts.reboot("w-2")
    assert hosts.log[5:] == ["reboot w-2"]


async def test_if_required_is_decided_after_the_update(running: Running) -> None:
    hosts = await machines(running, SMALL, w_2="kernel")
    assert (await hosts.reboot(if_required=True)).status == "succeeded"
    assert (hosts.log, running.fakes.kubernetes.log) == (["reboot w-2"], ["cordon w-2", "uncordon w-2"])
    assert (await hosts.reboot(if_required=True)).id == ""
    hosts.after_update["w-1"] = "kernel"
    assert (await hosts.reboot(if_required=True, update=True)).status == "succeeded"
    assert hosts.log[1:] == ["update cp-1", "update w-1", "reboot w-1", "update w-2"]


async def test_a_failed_update_pauses_with_its_output_and_is_repeated_by_a_resume(running: Running) -> None:
    hosts = await machines(running, SMALL)
    hosts.broken.add("w-1")
    state = await hosts.reboot("w-1", "w-2", update=True)
    assert (state.status, "E: 404" in state.error, hosts.log) == ("paused", True, ["update w-1"])
    hosts.broken.clear()
    assert (await hosts.resume(state.id)).status == "succeeded"
    assert hosts.log[1:] == ["update w-1", "reboot w-1", "update w-2", "reboot w-2"]


async def test_a_host_that_does_not_return_pauses_and_is_not_rebooted_again(running: Running) -> None:
    hosts = await machines(running, SMALL)
    hosts.dead.add("w-1")
    coordinator = running.world.coordinator
    state = await running.start("reboot", RebootArguments(hosts=("w-1", "w-2"), gate=GateSettings(0.0)))
    await running.world.until(lambda: bool(hosts.log))
    clock: Callable[[], float] = coordinator.monotonic
    coordinator.monotonic = lambda: clock() + 1300
    assert ((await running.end(state.id)).status, hosts.log) == ("paused", ["reboot w-1"])
    assert coordinator.publisher.spec("w-1").reboot is None
    assert (cordon.orphaned(coordinator), running.fakes.kubernetes.log) == ([], ["cordon w-1"])
    hosts.dead.clear()
    await hosts.report()
    await running.world.until(lambda: "uncordon w-1" in running.fakes.kubernetes.log)
    assert ((await hosts.resume(state.id)).status, hosts.log) == ("succeeded", ["reboot w-1", "reboot w-2"])


async def test_a_drain_keeps_the_cordon_that_a_stopped_reboot_left(running: Running) -> None:
    hosts, coordinator = await machines(running, SMALL), running.world.coordinator
    hosts.dead.add("w-1")
    state = await running.start("reboot", RebootArguments(hosts=("w-1",), gate=GateSettings(0.0)))
    await running.world.until(lambda: bool(hosts.log))
    running.world.server.runner.abort(state.id)
    assert (await running.end((await running.start("drain", NodeArguments("w-1"))).id)).status == "succeeded"
    assert coordinator.records.require_host("w-1").cordon is None
    assert running.fakes.kubernetes.log == ["cordon w-1"]


async def test_a_resumed_batch_passes_its_gate_again(running: Running) -> None:
    hosts, runner = await machines(running, SMALL), running.world.server.runner
    hosts.broken.update(("w-1", "w-2"))
    state = await hosts.reboot("w-1", "w-2", update=True, max_unavailable="2")
    hosts.broken.clear()
    running.fakes.kubernetes.not_ready = "no network"
    runner.resume(state.id)
    await running.world.until(lambda: any(each.waiting_for for each in runner.state(state.id).phases))
    assert [each.name for each in runner.state(state.id).phases if each.waiting_for] == ["gate"]
    running.fakes.kubernetes.not_ready = ""
    assert (await running.end(state.id)).status == "succeeded"


async def test_a_delayed_reboot_is_withdrawn_while_another_etcd_member_is_down(running: Running) -> None:
    hosts, world, etcd = await machines(running, ENTRIES[:3]), running.world, running.fakes.etcd
    host = world.host_named("cp-3")
    host.fault = lambda spec, status: replace(status, boot_id="boot-0")  # an inhibitor delays it
    state = await running.start("reboot", RebootArguments(hosts=("cp-3",), gate=GateSettings(0.0)))
    await world.until(lambda: world.coordinator.publisher.spec("cp-3").reboot is not None)
    etcd.sick.update(etcd.members_[1].client_urls)
    await world.until(lambda: world.coordinator.publisher.spec("cp-3").reboot is None)
    await world.delivered()
    host.fault = partial(hosts.act, "cp-3")
    await hosts.report()
    assert hosts.log == []
    etcd.sick.clear()
    assert ((await running.end(state.id)).status, hosts.log) == ("succeeded", ["reboot cp-3"])


@pytest.mark.parametrize(("later", "abort", "reboots"), [(60, False, 1), (60, True, 2), (7 * 86400, False, 2)])
async def test_the_same_command_resumes_only_a_recent_pause(
    running: Running, later: int, abort: bool, reboots: int
) -> None:
    hosts, coordinator = await machines(running, SMALL), running.world.coordinator
    hosts.broken.add("w-2")
    state = await hosts.reboot("w-1", "w-2", update=True)
    if abort:
        running.world.server.runner.abort(state.id)
    hosts.broken.clear()
    coordinator.clock = lambda: state.ended + later
    assert (await hosts.reboot("w-1", "w-2", update=True)).status == "succeeded"
    assert (hosts.log.count("reboot w-1"), hosts.log.count("reboot w-2")) == (reboots, 1)


async def test_an_aborted_request_does_not_reach_a_host_that_returns_later(running: Running) -> None:
    hosts = await machines(running, SMALL)
    world, host = running.world, running.world.host_named("w-1")
    host.fault = lambda spec, status: replace(status, boot_id="boot-0")  # it never acts
    state = await running.start("reboot", RebootArguments(hosts=("w-1",), gate=GateSettings(0.0)))
    await world.until(lambda: world.coordinator.publisher.spec("w-1").reboot is not None)
    await host.stop()
    world.server.runner.abort(state.id)
    host.fault = partial(hosts.act, "w-1")
    host.start()
    await hosts.report()
    assert hosts.log == []
    assert ((await hosts.resume(state.id)).status, hosts.log) == ("succeeded", ["reboot w-1"])


async def test_a_coordinator_that_dies_at_every_write_reboots_each_host_once(running: Running) -> None:
    hosts = await machines(running, SMALL[:2])
    killer, world = Killer(), running.world
    world.patch = killer.patch(running.fakes, hosts=True)
    # Not over RPC: the operation would run ahead of the killer while the answer travels.
    state = world.server.runner.begin("reboot", RebootArguments(hosts=("cp-1",), update=True, gate=GateSettings(0.0)))
    killer.install(world.coordinator)
    killer.install_for_hosts(world.coordinator)
    assert (await live_through(world, state.id)).status == "succeeded"
    assert hosts.log == ["update cp-1", "reboot cp-1"]
    assert sum(where[-1].startswith("reboot") for where in killer.seen) == 2 * 7
    assert running.fakes.kubernetes.log == ["cordon cp-1", "uncordon cp-1"]


async def test_warnings_refusals_and_unreachable_workers(running: Running) -> None:
    hosts = await machines(running, SMALL)
    for names, count in ((("cp-1",), 1), (("w-1",), 0)):
        assert len((await running.start("reboot", RebootArguments(hosts=names), dry_run=True)).warnings) == count
    for arguments in (RebootArguments(), RebootArguments(hosts=("w-1",), all=True), RebootArguments(hosts=("w-9",))):
        with pytest.raises(grpc.aio.AioRpcError):
            await running.start("reboot", arguments)
    await running.world.host_named("w-1").stop()
    assert ((await hosts.reboot(skip_unreachable=True)).status, hosts.log) == (
        "succeeded",
        ["reboot cp-1", "reboot w-2"],
    )


async def test_the_schedule_needs_a_window_and_health_and_never_loops(running: Running) -> None:
    hosts = await machines(running, SMALL, w_1="kernel", w_2="kernel")
    coordinator, now = running.world.coordinator, 1_800_000_000.0
    coordinator.clock = lambda: now
    assert await due(coordinator) is None
    schedule = ConfigureArguments(fields={"reboot_schedule": RebootSchedule(("00:00-00:00",))})
    assert (await running.end((await running.start("configure", schedule)).id)).status == "succeeded"
    assert coordinator.publisher.spec("cp-1").cluster.reboot_schedule == RebootSchedule()
    running.fakes.kubernetes.not_ready = "no network"
    assert await due(coordinator) is None
    running.fakes.kubernetes.not_ready = ""
    running.world.host_named("w-2").clock = -7200.0
    await hosts.report()
    assert await due(coordinator) is None, "the window may be open only by a wrong clock"
    running.world.host_named("w-2").clock = 0.0

    async def until_idle() -> None:
        await hosts.report()
        while (arguments := await due(coordinator)) is not None:
            await hosts.run(arguments)
            await hosts.report()

    hosts.after_boot["w-1"] = "kernel"  # for example, the boot loader's default is an older one
    await until_idle()
    now += 86400
    await until_idle()
    assert hosts.log == ["reboot w-1", "reboot w-2"]

    schedule = ConfigureArguments(fields={"reboot_schedule": RebootSchedule(("00:00-00:00",), update=True)})
    await running.end((await running.start("configure", schedule)).id)
    hosts.after_update["w-1"] = "kernel"
    await until_idle()
    assert hosts.log[2:] == ["update cp-1", "update w-1", "update w-2"]
    hosts.broken.add("cp-1")
    for _ in range(2):
        now += 86400
        await until_idle()
    assert hosts.log[5:] == ["update cp-1"]


async def test_the_schedule_reboots_a_pinned_host_only_for_a_new_reason(running: Running) -> None:
    hosts = await machines(running, SMALL, w_1="kernel-a kernel-b")
    coordinator, now = running.world.coordinator, 1_800_000_000.0
    coordinator.clock = lambda: now
    schedule = ConfigureArguments(fields={"reboot_schedule": RebootSchedule(("00:00-00:00",))})
    await running.end((await running.start("configure", schedule)).id)
    hosts.after_boot["w-1"] = "kernel-a kernel-b"
    for required, reboots in (("kernel-a kernel-b", 1), ("kernel-b", 1), ("kernel-b glibc", 2)):
        now += 86400
        hosts.required["w-1"] = required
        await hosts.report()
        if (arguments := await due(coordinator)) is not None:
            await hosts.run(arguments)
        assert hosts.log == ["reboot w-1"] * reboots


async def test_a_pod_that_stops_the_schedule_is_announced_and_the_named_setting_helps(running: Running) -> None:
    hosts = await machines(running, SMALL, w_1="kernel")
    coordinator, setting = running.world.coordinator, "rebootSchedule.deleteEmptydirData"

    async def apply(allowed: bool) -> tuple[str, ...]:
        schedule = f"{{windows: ['00:00-00:00'], deleteEmptydirData: {str(allowed).lower()}}}"
        file = ApplyArguments("f", f"apiVersion: kubefort.dev/v1\nkind: Cluster\nrebootSchedule: {schedule}".encode())
        for kind, arguments in PLANNER.plan(file, coordinator).operations:
            assert (await running.end((await running.start(kind, arguments)).id)).status == "succeeded"
        await hosts.report()
        assert PLANNER.live_warnings is not None
        return await PLANNER.live_warnings(file, coordinator)

    assert await apply(False) == ()
    running.fakes.kubernetes.pods.append(pod("metrics-server", "w-1", volumes=[{"emptyDir": {}}]))
    assert ["metrics-server" in each and setting in each for each in await apply(False)] == [True]
    arguments = await due(coordinator)
    assert arguments is not None
    state = await hosts.run(arguments)
    assert (state.status, setting in state.error, hosts.log) == ("failed", True, [])
    assert await apply(True) == ()
    assert ((await hosts.resume(state.id)).status, hosts.log) == ("succeeded", ["reboot w-1"])
