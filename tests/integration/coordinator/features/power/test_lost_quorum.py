"""A coordinator whose etcd does not answer, with real BMC emulators for the other control-plane hosts."""

import asyncio
import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from kubefort.model import document
from kubefort.model.hosts.coordinators import Coordinators
from kubefort.model.hosts.spec import EtcdMembership
from kubefort.model.hosts.status import Facts
from kubefort.model.operations.power_record import Fence, PowerRecord
from kubefort.model.settings.cluster import Cluster
from kubefort.model.settings.power import Bmc, Fencing
from kubefort.system import files, paths
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord
from kubefort_coordinator.features.power import lost_quorum, outage
from kubefort_coordinator.features.power.records import POWER_RECORD
from kubefort_coordinator.lifecycle.replication.leadership import LeaderElection
from kubefort_coordinator.lifecycle.replication.replica import Replica, move
from kubefort_coordinator.registry import FEATURES, with_features

from tests.lab.bmc import Emulator
from tests.support.bmc import running_bmc
from tests.support.servers.etcd import Members
from tests.support.waiting import until


@contextlib.contextmanager
def replica_of_cp1(
    directory: Path, enabled: bool = True, has_booted: bool = True, **cp3: Any
) -> Iterator[list[Emulator]]:
    """Write the state and the configuration of a follower. Yield the BMCs of cp2 and cp3."""
    with contextlib.ExitStack() as stack:
        bmcs = []
        with contextlib.closing(with_features(Coordinator(directory))) as coordinator:
            coordinator.pki.ensure_fleet_ca()
            coordinator.records.put_cluster(ClusterRecord(Cluster("v1.36.2", fencing=Fencing(enabled)), "cp1"))
            boot_id = "earlier" if has_booted else lost_quorum.BOOT_ID.read_text().strip()
            outage.BOOT_TABLE.put(coordinator.records, outage.BootRecord("cp1", boot_id))
            for number in (1, 2, 3):
                name, address, uuid = f"cp{number}", f"127.0.39.{number}", str(uuid4())
                settings: dict[str, Any] = {"etcd": EtcdMembership((), "new"), "key_hashes": ("key",)}
                settings |= cp3 if number == 3 else {}
                if number > 1:
                    bmcs.append(bmc := stack.enter_context(running_bmc(directory / name, "ipmi", uuid)))
                    password = coordinator.pki.store_file(bmc.password.encode())
                    settings["bmc"] = Bmc(bmc.address, bmc.username, password)
                facts = Facts(name, name, address, product_uuid=uuid)
                coordinator.records.put_host(HostRecord(name, "control-plane", address, facts, number, **settings))
        move(directory, paths.DATABASE, paths.REPLICA)
        (directory / "etcd").mkdir()
        members = Members(directory / "etcd")  # none is started
        members.user.write(members.directory, "user")
        ca, certificate, key = (str(members.directory / each) for each in ("ca.crt", "user.crt", "user.key"))
        files.write(secret := directory / "store-key", b"k" * 32)
        addresses = tuple(f"127.0.39.{number}" for number in (1, 2, 3))
        config = Coordinators(1, addresses[0], addresses, str(secret), (members.endpoint(0),), (ca, certificate, key))
        files.write(directory / "coordinators.json", document.encode(config))
        yield bmcs


async def try_twice(directory: Path, monkeypatch: pytest.MonkeyPatch, between: Any = lambda: None) -> None:
    """Run the coordinator's main loop until it has made two attempts."""
    attempts, attempt = list[None](), lost_quorum.LostQuorum.run_if_due

    async def counted(self: lost_quorum.LostQuorum, replica: Replica) -> None:
        await attempt(self, replica)
        attempts.append(between())

    monkeypatch.setattr(lost_quorum, "INTERVAL_S", 0.0)
    monkeypatch.setattr(lost_quorum.LostQuorum, "run_if_due", counted)
    election = LeaderElection(
        directory, "127.0.0.1", lambda _: pytest.fail("elected"), directory / "coordinators.json", features=FEATURES
    )
    election._full_etcd._due = float("inf")
    task = asyncio.create_task(election.run())
    await asyncio.wait_for(until(lambda: len(attempts) >= 2 or task.done()), 120)
    task.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await task


async def test_two_members_that_are_off_are_powered_on_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with replica_of_cp1(tmp_path) as bmcs:

        def cut() -> None:
            for each in bmcs:
                each.set_power(on=False)

        cut()
        await try_twice(tmp_path, monkeypatch, cut)
        assert [each.requests() for each in bmcs] == [["on"], ["on"]]


async def test_members_that_a_person_switched_off_stay_off_even_if_this_host_reboots(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with replica_of_cp1(tmp_path, has_booted=False) as bmcs:
        for each in bmcs:
            each.set_power(on=False)
        await try_twice(tmp_path, monkeypatch)
        files.write(tmp_path / "boot", "later")
        monkeypatch.setattr(lost_quorum, "BOOT_ID", tmp_path / "boot")
        await try_twice(tmp_path, monkeypatch)
        assert [each.requests() for each in bmcs] == [[], []]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "cp3_is_on", "expected"),
    [
        ({}, True, []),  # a leader may exist, and may be fencing cp2
        ({"enabled": False}, False, []),
        ({"parts": POWER_RECORD.entry(PowerRecord(off_by="operator/a"))}, False, ["on"]),
        ({"parts": POWER_RECORD.entry(PowerRecord(fence=Fence()))}, False, ["on"]),
        ({"parts": POWER_RECORD.entry(PowerRecord(held_off=True))}, False, ["on"]),
        ({"key_hashes": ()}, False, ["on"]),
    ],
)
async def test_members_that_are_left_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, settings: dict[str, Any], cp3_is_on: bool, expected: list[str]
) -> None:
    with replica_of_cp1(tmp_path, **settings) as (cp2, cp3):
        cp2.set_power(on=False)
        cp3.set_power(on=cp3_is_on)
        await try_twice(tmp_path, monkeypatch)
        assert (cp2.requests(), cp3.requests()) == (expected, [])
