"""Self-upgrade: package verification, rollout order, and the outcome that each host reports."""

from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
from kubefort.errors import InvalidInput, KubefortError, Refused
from kubefort.model import document
from kubefort.model.hosts import reasons
from kubefort.model.hosts.status import Condition, Facts, NodeStatus, Pending
from kubefort.model.operations.operation import SelfUpgradeArguments
from kubefort.model.settings.cluster import Cluster
from kubefort_agent.core.components.self_upgrade import self_upgrade_resources
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import DONE
from kubefort_coordinator.core.state.records.documents import ClusterRecord, CoordinatorSettings, HostRecord
from kubefort_coordinator.lifecycle.self_upgrade import operation as self_upgrade
from kubefort_coordinator.lifecycle.self_upgrade.operation import InstallPackages, StagePackages
from kubefort_coordinator.lifecycle.self_upgrade.packages import stored_packages
from kubefort_coordinator.registry import with_features

from tests.support.signing import release

HOSTS = ("w1", "cp1", "cp2", "w2")
FACTS = Facts("", "", "", architecture="x86_64")
INSTALL = InstallPackages("w1", "2.0", 60)


def report(coordinator: Coordinator, version: str, *pending: Pending, healthy: bool = True) -> None:
    generation, conditions = coordinator.publisher.spec("w1").generation, (Condition("kubelet", healthy),)
    status = NodeStatus(generation, not pending, FACTS, conditions, pending, version=version)
    coordinator.sessions.status("w1", status)
    self_upgrade.record_result(coordinator, "w1", status)


@pytest.fixture
def coordinator(tmp_path: Path) -> Iterator[Coordinator]:
    coordinator = with_features(Coordinator(tmp_path / "state"))
    coordinator.records.put_settings(CoordinatorSettings("192.0.2.2"))
    coordinator.records.put_cluster(ClusterRecord(Cluster("v1.36.2"), "cp1", bootstrapped=True))
    for index, name in enumerate(HOSTS):
        host = HostRecord(name, "worker" if "w" in name else "control-plane", f"192.0.2.{index}", FACTS, index, "node")
        coordinator.records.put_host(msgspec.structs.replace(host, joined=True))
    for version in ("1.0", "2.0"):
        stored_packages(coordinator).add(release(tmp_path / version, version))
    coordinator.sessions.connected("w1")
    report(coordinator, "1.0")
    yield coordinator
    coordinator.close()


def test_coordinator_is_always_upgraded_first(coordinator: Coordinator) -> None:
    phases = self_upgrade.phases(SelfUpgradeArguments("2.0", hosts=HOSTS, max_unavailable="2"), coordinator)
    assert [each.hosts for each in phases if isinstance(each, InstallPackages)] == [("cp2",), ("cp1",), ("w1", "w2")]
    with pytest.raises(Refused, match=r"coordinator.*first"):
        self_upgrade.check(SelfUpgradeArguments("2.0", hosts=("w1",)), coordinator)


def test_pruning_deletes_a_version_that_a_crash_left_without_its_index(coordinator: Coordinator) -> None:
    directory = coordinator.directory / "packages"
    (directory / "1.0/index.json").unlink()
    stored_packages(coordinator).prune({"2.0"})
    assert [path.name for path in directory.iterdir()] == ["2.0"]


def test_upgrade_requires_rollback_packages(coordinator: Coordinator) -> None:
    stored_packages(coordinator).prune({"2.0"})
    with pytest.raises(Refused, match=r"no packages for Kubefort 1\.0"):
        self_upgrade.check(SelfUpgradeArguments("2.0", hosts=HOSTS), coordinator)


def test_upgrade_requires_a_package_for_every_architecture(coordinator: Coordinator) -> None:
    facts = msgspec.structs.replace(FACTS, architecture="s390x")
    coordinator.records.put_host(msgspec.structs.replace(coordinator.records.require_host("w2"), facts=facts))
    with pytest.raises(Refused, match=r"w2.*s390x"):
        self_upgrade.check(SelfUpgradeArguments("2.0", hosts=HOSTS), coordinator)


def test_corrupt_release_is_rejected(coordinator: Coordinator, tmp_path: Path) -> None:
    (release(tmp_path / "3.0", "3.0") / "kubefort_3.0_arm64.deb").write_text("other")
    with pytest.raises(InvalidInput, match="checksum"):
        stored_packages(coordinator).add(tmp_path / "3.0")
    assert stored_packages(coordinator).versions() == {"1.0", "2.0"}


async def test_rollback_stays_armed_until_the_new_agent_is_healthy(coordinator: Coordinator) -> None:
    await INSTALL.run(coordinator)
    report(coordinator, "1.0")
    report(coordinator, "2.0", Pending("installation", reasons.OUT_OF_SYNC, "being installed"))
    report(coordinator, "2.0", healthy=False)
    self_upgrade = coordinator.publisher.spec("w1").self_upgrade
    assert self_upgrade is not None
    assert [each.name for each in self_upgrade.rollback_packages] == ["kubefort_1.0_amd64.deb"]
    report(coordinator, "2.0")
    assert await INSTALL.run(coordinator) is not DONE, "the host has no confirmation yet and could still roll back"
    report(coordinator, "2.0")
    assert await INSTALL.run(coordinator) is DONE


async def test_rollback_fails_the_operation_and_allows_a_retry(coordinator: Coordinator) -> None:
    await INSTALL.run(coordinator)
    first = coordinator.publisher.spec("w1").self_upgrade
    report(coordinator, "1.0", Pending("installation", reasons.SELF_UPGRADE_ROLLED_BACK, "any text"))
    with pytest.raises(KubefortError, match="w1 any text"):
        await INSTALL.run(coordinator)
    self_upgrade.ended(coordinator)
    report(coordinator, "1.0")
    await INSTALL.run(coordinator)
    assert coordinator.publisher.spec("w1").self_upgrade not in (None, first)


@pytest.mark.parametrize("aborted", [False, True])
async def test_worker_downloads_its_packages_before_its_batch(coordinator: Coordinator, aborted: bool) -> None:
    def planned() -> list[str]:
        spec = coordinator.publisher.spec("w1").self_upgrade
        return [each.key for each in self_upgrade_resources(spec, "debian")] if spec else []

    arguments = SelfUpgradeArguments("2.0", hosts=HOSTS, rollback_timeout_s=60)
    assert await StagePackages(arguments=arguments).run(coordinator) is DONE
    report(coordinator, "1.0")
    staged = planned()
    assert [key.split()[0] for key in staged] == ["packages", "packages"]
    if aborted:
        self_upgrade.ended(coordinator)
        assert not planned()
    else:
        await INSTALL.run(coordinator)
        assert set(staged) < set(planned())


def test_unknown_status_fields_are_ignored() -> None:
    status = NodeStatus(1, True, FACTS)
    assert document.decode(document.encode(status).replace(b"{", b'{"new":1,'), NodeStatus, "status") == status
