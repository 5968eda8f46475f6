"""Power operations and fences that an operator requests."""

import pytest
from kubefort.errors import KubefortError, Refused
from kubefort.model import document
from kubefort.model.operations.operation import LabelArguments, NodeChange
from kubefort.model.operations.power_record import Fence, FenceArguments, PowerArguments, PowerRecord
from kubefort.model.settings.cluster import Taint
from kubefort.model.settings.power import PowerReading
from kubefort_coordinator.core.engine.phase import Pause
from kubefort_coordinator.core.state.records.documents import CoordinatorSettings
from kubefort_coordinator.features.power import fence as fence_phases
from kubefort_coordinator.features.power import operation as power_phases
from kubefort_coordinator.features.power.guards import FENCE, POWER
from kubefort_coordinator.features.power.lost_quorum import local_power
from kubefort_coordinator.features.power.records import POWER_RECORD
from kubefort_coordinator.lifecycle.hosts import host_health
from kubefort_coordinator.lifecycle.hosts.node_labels import label_change_patch
from kubefort_coordinator.lifecycle.workloads import out_of_service
from msgspec.structs import replace

from tests.explore import rest, rpc
from tests.explore.bmcs import Bmcs
from tests.explore.crashes import Killer
from tests.explore.objects import pod

OWN = "kubefort"


@pytest.fixture
def cluster(simulate):
    return simulate(1, 2, controllers=("returned-hosts",))


@pytest.fixture
def bmcs(cluster):
    return Bmcs(cluster)


def outcome(cluster, kind, arguments):
    """Return the status of the operation, "unchanged" or "refused"."""
    try:
        state = cluster.run(kind, arguments)
    except Refused:
        return "refused"
    return state.status if state.id else "unchanged"


def power(cluster, action, name="w1", *, force=False):
    return outcome(cluster, POWER, PowerArguments(name, action, force))


def fence(cluster, name="w1", **options):
    return outcome(cluster, FENCE, FenceArguments(name, **options))


def record(cluster):
    return POWER_RECORD.of(cluster.coordinator.records.require_host("w1"))


def add_pods(cluster):
    """Give w1 an ordinary pod, and one that tolerates every taint."""
    volumes = [{"name": "data", "persistentVolumeClaim": {"claimName": "logs"}}]
    cluster.api.add(pod("daemon", "w1", owner="DaemonSet", tolerations=[{"operator": "Exists"}], volumes=volumes))
    cluster.api.add(pod("db-0", "w1"))


def on_node(cluster):
    """Return the value of the out-of-service taint of w1, and the pods."""
    taint = out_of_service.taint_of(cluster.node("w1"))
    return taint["value"] if taint else None, [
        found["metadata"]["name"] for found in cluster.api.all("pods", "default")
    ]


def pause_once(monkeypatch, phase, action):
    """Call `action` just before the phase first runs. Pause the operation instead if it returns a Pause."""
    run = phase.run

    async def first(self, coordinator):
        monkeypatch.setattr(phase, "run", run)
        return action() or await run(self, coordinator)

    monkeypatch.setattr(phase, "run", first)


def test_an_operators_fence_or_power_off_is_not_resumed(cluster, bmcs):
    runner = cluster.runner
    bmcs["w1"].register()
    for kind, arguments, resumable in (
        (FENCE, FenceArguments("w1"), False),
        (POWER, PowerArguments("w1", "off"), False),
        (POWER, PowerArguments("w1", "cycle"), False),
        (POWER, PowerArguments("w1", "on"), True),
    ):
        id = runner.pause(runner.begin(kind, arguments).id).id
        assert runner.states()[-1].resumable == resumable
        if not resumable:
            with pytest.raises(Refused):
                runner.resume(id)


def test_off_and_on_need_no_api_and_a_second_run_changes_nothing(cluster, bmcs):
    assert power(cluster, "off") == "refused"  # no BMC
    bmc, coordinator, requests = bmcs["w1"].register(), cluster.coordinator, []
    cluster.intercept(requests.append)
    cluster.etcd.intercept = lambda *request: requests.append(request)
    assert cluster.start(POWER, PowerArguments("w1", "off"), dry_run=True).warnings
    assert [power(cluster, "off"), power(cluster, "off"), bmc.on] == ["succeeded", "unchanged", False]
    assert record(cluster).off_by.startswith("operator/")
    assert coordinator.sessions.session("w1").connections
    assert host_health.health_blocker(coordinator, "w1")
    assert document.decode(cluster.call("GetPower", name="w1").reading, PowerReading, "reading").host_state == "off"

    power_phases.save(coordinator, "w1", held_off=True, powered_on_at=1.0)
    assert [power(cluster, "on"), power(cluster, "on"), bmc.log] == ["succeeded", "unchanged", ["off", "on"]]
    assert (replace(record(cluster), switched_by="", on_at=0.0), requests) == (PowerRecord(), [])
    booted = record(cluster).on_at
    bmc.boot()
    cluster.wait(20)
    power_phases.save(coordinator, "w1", powered_on_at=1.0)
    assert (power(cluster, "on"), record(cluster).powered_on_at) == ("succeeded", 0.0)
    assert record(cluster).on_at == booted > 0  # it was running, so it does not count as booting


def test_without_a_leader_a_copy_of_the_state_powers_a_host_on(cluster, bmcs):
    def locally(**options):
        return cluster.do(local_power(cluster.coordinator.directory, "w1", **options))

    bmc = bmcs["w1"].register()
    bmc.cut()
    power_phases.save(cluster.coordinator, "w1", fence=Fence(boot_id=bmc.host.boot_id))
    assert locally(on=False, force=False).host_state == "off"
    with pytest.raises(Refused):
        locally(on=True, force=False)
    assert not bmc.on
    assert (locally(on=True, force=True).state, bmc.on) == ("off", True)


def test_the_coordinators_host_and_another_hosts_machine_are_never_switched(cluster, bmcs):
    own, swapped = bmcs["w2"].register(), bmcs["w1"].register()
    swapped.uuid = "9b2f6c1e-77aa-4d03-a1c5-0e84d2b6f319"
    cluster.coordinator.records.put_settings(CoordinatorSettings(own.host.address))
    for name in ("w2", "w1"):
        forced = [power(cluster, action, name, force=True) for action in ("off", "cycle")]
        assert [*forced, fence(cluster, name)] == ["refused"] * 3
    swapped.on = False
    assert [power(cluster, "on"), fence(cluster)] == ["refused"] * 2
    assert (own.log, swapped.log, record(cluster)) == ([], [], PowerRecord())


def test_quorum_guard_counts_hosts_being_switched_and_not_dead_ones(simulate):
    def silent(*_):
        raise rpc.failure("no answer")

    cluster = simulate(3, 1)
    cp1, _, cp3, _ = (machine.register() for machine in Bmcs(cluster).values())
    cp1.fault = "ignores off"  # its member still responds, as any does for a moment
    switching = cluster.start(POWER, PowerArguments("cp1", "off"))
    cluster.wait(5)
    assert (cp1.log, cluster.etcd.log) == (["off"], ["cp2 leads"])
    found = [power(cluster, "off", "cp3"), power(cluster, "cycle", "cp3"), fence(cluster, "cp3")]
    assert (found, cp3.log) == (["refused"] * 3, [])
    cp1.cut()
    assert cluster.finish(switching.id).status == "succeeded"
    assert power(cluster, "cycle", "cp3", force=True) == "succeeded"

    cp3.boot()
    cluster.etcd.intercept = silent
    assert power(cluster, "cycle", "cp3") == "refused"  # its agent is connected, so it may only be slow
    cluster.stop_agent("cp3")
    assert [power(cluster, "cycle", "cp3"), power(cluster, "on", "cp1")] == ["succeeded"] * 2


def test_a_cycle_happens_once_whatever_crashes_or_resumes(cluster, bmcs, monkeypatch):
    bmc = bmcs["w1"].register()
    pause_once(monkeypatch, power_phases.PowerOn, lambda: Pause("stopped"))
    assert power(cluster, "cycle") == "paused"
    bmc.boot()  # as if only the BMC's answer was lost
    assert cluster.resume().status == "succeeded"
    assert (bmc.log, bmc.on) == (["off"], True)

    assert Killer(cluster).run(POWER, PowerArguments("w1", "cycle")).status == "succeeded"
    assert (bmc.log, bmc.on, record(cluster).off_at) == (["off", "off", "on"], True, 0.0)


def test_fence_moves_pods_and_volumes_and_the_taint_goes_when_the_host_is_back(cluster, bmcs):
    bmc, api = bmcs["w1"].register(), cluster.api
    add_pods(cluster)
    claim = {"metadata": {"name": "logs", "namespace": "default"}, "spec": {"volumeName": "logs"}}
    api.put("persistentvolumeclaims", claim)
    for volume in ("logs", "db"):
        spec = {"attacher": "csi.example.org", "nodeName": "w1", "source": {"persistentVolumeName": volume}}
        api.put("volumeattachments", {"metadata": {"name": volume}, "spec": spec})
    api.pin("nodes", cluster.node("w1"), {})  # it stays Ready, as it does for a while after a power cut
    assert power(cluster, "off") == "succeeded"
    assert (fence(cluster), on_node(cluster)) == ("failed", (OWN, ["daemon"]))
    assert (power(cluster, "on"), bmc.on) == ("refused", False)
    api.remove("volumeattachments", "db")
    assert [fence(cluster), fence(cluster), bmc.log] == ["succeeded", "unchanged", ["off"]]

    change = NodeChange(taints=(Taint(out_of_service.KEY, "NoExecute", "mine"),), untaint=(out_of_service.KEY,))
    assert label_change_patch(cluster.node("w1"), change) == {}
    with pytest.raises(KubefortError):
        cluster.start("label", LabelArguments("w1", change))

    cluster.intercept(lambda sent: rest.status(503, "ServiceUnavailable") if "proxy" in sent.target.part else None)
    assert power(cluster, "on") == "succeeded"
    cluster.wait(20)
    assert on_node(cluster) == (OWN, ["daemon"])
    api.unpin("nodes", cluster.node("w1"))
    bmc.boot()
    cluster.wait(20)
    assert (record(cluster).fence, on_node(cluster)) == (None, (None, ["daemon"]))


def test_nothing_moves_while_the_host_may_run(cluster, bmcs, monkeypatch):
    bmc, untouched = bmcs["w1"].register(), (None, ["daemon", "db-0"])
    add_pods(cluster)
    cluster.power_off("w1", cleanly=True)  # only its BMC says that it runs
    bmc.fault = "ignores off"
    assert (fence(cluster), on_node(cluster)) == ("failed", untouched)
    assert fence(cluster, confirm_off=True) == "refused"

    bmc.boot()
    cluster.stop_agent("w1")
    bmc.fault, bmc.on = None, False  # the host responds, so the BMC's "off" is not about it
    assert (fence(cluster), on_node(cluster)) == ("failed", untouched)

    cluster.power_off("w1")
    pause_once(monkeypatch, fence_phases.TaintNode, lambda: setattr(bmc, "on", True))
    assert (fence(cluster), on_node(cluster)) == ("failed", untouched)
    pause_once(monkeypatch, fence_phases.RemovePods, lambda: setattr(bmc, "on", True))
    assert (fence(cluster), on_node(cluster)) == ("failed", (OWN, untouched[1]))
    assert record(cluster).off_by
    bmc.boot()
    cluster.wait_until(lambda: not record(cluster).off_by, within=60)


def test_confirm_off_needs_silence_and_a_thawed_host_must_stop_its_old_pods(cluster):
    def thaw():
        cluster.host("w1").boots -= 1  # it keeps its boot ID
        cluster.power_on("w1")

    add_pods(cluster)
    assert [fence(cluster), fence(cluster, confirm_off=True)] == ["refused"] * 2
    cluster.stop_agent("w1")
    assert fence(cluster, confirm_off=True) == "refused"  # it responds to connections

    cluster.power_off("w1")
    cluster.start(FENCE, FenceArguments("w1", confirm_off=True))
    cluster.wait(10)
    assert cluster.operation().phases[0].waiting_for  # the node is Ready
    cluster.abort()
    thaw()
    cluster.power_off("w1")
    cluster.wait(60)
    assert (cluster.resume().status, on_node(cluster)[0]) == ("failed", None)
    assert (fence(cluster, confirm_off=True), on_node(cluster)) == ("succeeded", (OWN, ["daemon"]))

    containers = ["daemon", "db-0", "static-w1"]

    def list_running_pods(request):
        items = [{"metadata": {"namespace": "default", "name": name}} for name in containers]
        return (200, {"items": items}) if "runningpods" in request.target.part else None

    cluster.intercept(list_running_pods)
    thaw()
    cluster.wait(20)
    assert on_node(cluster)[0] == OWN
    containers.remove("db-0")
    cluster.wait(20)
    assert (record(cluster).fence, on_node(cluster)[0]) == (None, None)


def test_someone_elses_taint_stays(cluster, bmcs):
    bmc = bmcs["w1"].register()
    add_pods(cluster)
    cluster.api.patch("nodes", cluster.node("w1"), {"spec": {"taints": [out_of_service.TAINT | {"value": "theirs"}]}})
    assert fence(cluster) == "succeeded"
    bmc.boot()
    cluster.wait(20)
    assert (record(cluster).fence, on_node(cluster)) == (None, ("theirs", ["daemon"]))
