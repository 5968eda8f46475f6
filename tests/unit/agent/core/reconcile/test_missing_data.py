"""While a disk is missing, the agent and the units wait and write nothing."""

from pathlib import Path

import pytest
from kubefort.disks import MARKER, WAITING, DataDirectory, Disks
from kubefort.model.hosts import reasons
from kubefort.model.hosts.spec import Artifact
from kubefort.model.settings.cluster import ComponentSettings, RunMode
from kubefort.system.paths import (
    COORDINATOR,
    DATABASE,
    DISK_RECORDS,
    ETCD_DATA,
    KUBELET,
    MANIFESTS,
    SCRATCH_DISKS,
    STATE,
)
from kubefort_agent import desired
from kubefort_agent.core.components.disks import directories
from kubefort_agent.core.resources import cleanup
from kubefort_agent.core.resources.file import File
from kubefort_agent.core.resources.static_pod import StaticPod
from kubefort_agent.core.resources.unit import Unit
from kubefort_agent.system import Host
from kubefort_agent.system.facts import HostFacts
from kubefort_agent.wait_for_disks import wait

from tests.support.agent.disks import FakeDisks
from tests.support.agent.reconciler import SPEC, Eager, Life, Wanted, stage
from tests.support.agent.specs import make_cluster, make_spec

CONFIG = KUBELET / "config.yaml"


@pytest.fixture
def disks(host: Host) -> FakeDisks:
    return FakeDisks(host.root)


@pytest.fixture
async def life(host: Host, disks: FakeDisks) -> Life:
    """Return an agent that has used the disk "a" for the kubelet, and has restarted without it."""
    disks.mount("a", str(KUBELET))
    life = Life(host, Wanted(Eager(CONFIG, b"ours")))
    assert await life.cycle(SPEC)
    disks.unmount(str(KUBELET))
    life.start()
    assert not await life.cycle()
    return life


async def test_agent_and_kubelet_wait_and_continue_when_the_disk_is_back(life: Life, disks: FakeDisks) -> None:
    status = life.report.status()
    assert [(each.directory, each.mount) for each in status.missing_data] == [(str(KUBELET), str(KUBELET))]
    assert [each.reason for each in status.pending] == [reasons.DATA_MISSING]
    assert (wait("kubelet", disks.root, 0), wait("agent", disks.root, 0)) == (WAITING, 0)
    assert not await life.cycle()
    assert [*disks.path(KUBELET).iterdir()] == []
    disks.mount("a", str(KUBELET))
    assert wait("kubelet", disks.root, 0) == 0
    assert await life.cycle()
    assert (life.report.status().missing_data, life.events()) == ((), ["DataMissing", "DataAvailable"])


async def test_acceptance_applies_to_one_loss_only(life: Life, disks: FakeDisks) -> None:
    disks.mount("b", str(KUBELET))
    assert not await life.cycle()
    (missing,) = life.report.status().missing_data
    assert await life.cycle(stage(generation=2, accepted_data=(missing.token,)))
    assert disks.path(CONFIG).read_text() == "ours"
    disks.unmount(str(KUBELET))
    disks.mount("c", str(KUBELET))
    assert (await life.cycle(), await life.cycle()) == (False, False)


async def test_reset_does_not_wait_and_spares_the_wrong_disk(
    life: Life, disks: FakeDisks, monkeypatch: pytest.MonkeyPatch
) -> None:
    wiped: list[str] = []

    async def wipe(host: Host, directories: tuple[str, ...]) -> None:
        wiped.extend(directories)

    monkeypatch.setattr(cleanup, "wipe", wipe)
    disks.mount("b", str(KUBELET))
    assert await life.cycle(stage(generation=2, stage="absent"))
    assert ("/etc/kubernetes" in wiped, str(KUBELET) in wiped) == (True, False)
    assert "NotCleanedUp" in life.events()
    assert ([*disks.root.rglob(MARKER)], disks.path(DISK_RECORDS).exists()) == ([], False)


async def test_agent_ends_if_its_own_state_goes_away(host: Host, disks: FakeDisks) -> None:
    disks.mount("a", str(STATE))
    life = Life(host, Wanted())
    assert await life.cycle(SPEC)
    disks.unmount(str(STATE))
    await life.reconciler.run()
    assert (wait("agent", disks.root, 0), [*disks.path(STATE).iterdir()]) == (WAITING, [])


async def test_only_coordinator_waits_for_its_disk_but_its_host_heals(host: Host, disks: FakeDisks) -> None:
    disks.mount("a", str(COORDINATOR))
    disks.path(DATABASE).touch()
    assert wait("coordinator", disks.root, 0) == 0
    disks.unmount(str(COORDINATOR))
    assert wait("coordinator", disks.root, 0) == WAITING
    assert await Life(host, Wanted()).cycle(SPEC)


async def test_adopted_founder_without_data_does_not_start_from_kubeadms_manifest(host: Host, disks: FakeDisks) -> None:
    log = disks.path(ETCD_DATA / "member/wal/0.wal")
    for file in (log, disks.path(MANIFESTS / "etcd.yaml")):
        file.parent.mkdir(parents=True)
        file.write_text("command: [etcd]")
    Disks(disks.root).remember("cp1", DataDirectory("etcd", ETCD_DATA, ("kubelet",)))
    pod = StaticPod("etcd", b"command: [etcd, --initial-cluster-state=existing]", adopts=True)
    await pod.apply(host)
    assert (wait("kubelet", disks.root, 0), await pod.diff(host)) == (0, ())
    log.unlink()
    assert wait("kubelet", disks.root, 0) == WAITING
    assert await pod.diff(host)
    await pod.apply(host)
    assert wait("kubelet", disks.root, 0) == 0


@pytest.mark.parametrize("mode", ["static-pod", "docker", "systemd"])
def test_every_service_that_must_wait_has_the_check_in_its_unit(mode: RunMode) -> None:
    artifacts = (*make_spec().artifacts, Artifact("binary", "etcd", "2" * 64, 1))
    spec = make_spec(make_cluster(components={"etcd": ComponentSettings(run_mode=mode)}), artifacts=artifacts)
    found = desired.resources(spec, HostFacts(containerd_version="1.7.24"))
    units = {each.name: each.content for each in found if isinstance(each, Unit)}
    for each in found:
        if isinstance(each, File) and each.path.name == "kubefort-disks.conf":
            units[Path(each.path.parent.name).stem] = each.content.decode()
    users = {user for each in directories(spec, Path("/a"), Path("/b")) for user in each.users}
    for user in users - {"agent", "coordinator"}:
        assert f"wait-for-disks {user};" in units[f"{user}.service"]
    assert {"static-pod": "kubelet", "systemd": "etcd"}.get(mode, mode) in users


@pytest.mark.parametrize("listed", [True, False])
async def test_scratch_disk_is_waited_for_but_may_be_empty(host: Host, disks: FakeDisks, listed: bool) -> None:
    disks.path(SCRATCH_DISKS).write_text("# instance store\n/mnt/scratch/\n" if listed else "/mnt\n")
    disks.mount("first", "/mnt/scratch")
    disks.path("/mnt/scratch/containerd").mkdir()
    (root := disks.path("/var/lib/containerd")).symlink_to(disks.path("/mnt/scratch/containerd"))
    life = Life(host, Wanted(Eager(CONFIG, b"ours")))
    assert await life.cycle(SPEC)
    for formatted in ("second", "third") if listed else ("second",):
        disks.unmount("/mnt/scratch")
        life.start()
        assert (wait("containerd", disks.root, 0), await life.cycle(), root.is_dir()) == (WAITING, False, False)
        disks.mount(formatted, "/mnt/scratch")
        assert (wait("containerd", disks.root, 0) == 0, await life.cycle(), root.is_dir()) == (listed,) * 3


def test_etcd_is_never_accepted_from_a_scratch_disk(disks: FakeDisks) -> None:
    disks.path(SCRATCH_DISKS).write_text("/var/lib\n")
    etcd, containerd = DataDirectory("etcd", ETCD_DATA), DataDirectory("containerd", Path("/var/lib/containerd"))
    for disk in ("first", "second"):
        disks.mount(disk, "/var/lib")
        for each in (containerd, etcd):
            disks.path(each.path).mkdir()
            Disks(disks.root).remember("n1", each)
        assert [*Disks(disks.root).missing()] == ([] if disk == "first" else ["etcd"])
        disks.unmount("/var/lib")
