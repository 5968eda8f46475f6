"""Probes from other hosts, and a host's announcement of its shutdown, over real streams."""

import pytest
from kubefort.model.operations.power_record import PowerRecord
from kubefort.model.settings.power import Bmc
from kubefort.v1 import fleet_pb2
from kubefort_coordinator.features.host_failure import witnesses

from tests.support.coordinator.running import Running, arguments
from tests.support.coordinator.upgrade import ENTRIES
from tests.support.coordinator.world import LONG


async def cluster(running: Running) -> None:
    state = await running.start("bootstrap", arguments(ENTRIES))
    for entry in ENTRIES:
        await running.join(entry.name, entry.role)
    assert (await running.end(state.id)).status == "succeeded"


async def test_a_host_is_gone_only_if_every_witness_says_so(running: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    await cluster(running)
    coordinator, hosts = running.world.coordinator, {host.name: host for host in running.world.hosts}
    for name in ("w-1", "cp-1"):
        coordinator.publisher.update_host(name, labels={"topology.kubernetes.io/zone": "a"})
    await hosts["w-1"].stop()
    target = coordinator.records.require_host("w-1")
    chosen = [each.name for each in witnesses.choose(coordinator, target)]
    assert (chosen[0], len(chosen)) == ("cp-1", 3)

    for host in hosts.values():
        host.sees[target.address] = "gone"
    for last, life in (("gone", "gone"), ("alive", "alive"), ("unknown", "unknown"), ("nonsense", "unknown")):
        hosts[chosen[-1]].sees[target.address] = last
        found = await witnesses.probe(coordinator, target)
        assert (found.life, [each.witness for each in found.statements]) == (life, chosen)

    hosts[chosen[-1]].sees.clear()  # as an older agent, which ignores the request
    monkeypatch.setattr(witnesses, "TIMEOUT_S", 0.5)
    assert (await witnesses.probe(coordinator, target)).life == "unknown"
    assert chosen[-1] not in [each.name for each in witnesses.choose(coordinator, target)]


def test_without_a_witness_nothing_is_known() -> None:
    assert witnesses.Testimony(()).life == "unknown"


async def test_an_announcement_is_stored_until_the_agent_connects_again(running: Running) -> None:
    await cluster(running)
    world, records = running.world, running.world.coordinator.records
    hosts = {host.name: host for host in world.hosts}
    world.coordinator.publisher.update_host("w-1", bmc=Bmc("ipmi://127.0.0.1:1", "admin", "password"))
    for name, reboot, expected in (("w-1", True, "reboot"), ("w-1", False, "shutdown"), ("w-2", False, "")):
        async with hosts[name].stub() as stub:
            await stub.AnnounceShutdown(fleet_pb2.AnnounceShutdownRequest(reboot=reboot), timeout=LONG)
        await hosts[name].stop()
        assert records.require_host(name).power.announced == expected
        hosts[name].start()
        await world.until(lambda: world.coordinator.sessions.connected_count == len(hosts))
        assert records.require_host(name).power == PowerRecord()
