"""Probes from other hosts, and a host's announcement of its shutdown."""

from kubefort.model.operations.power_record import PowerRecord
from kubefort.model.settings.power import Bmc
from kubefort.v1 import fleet_pb2
from kubefort_coordinator.features.power.records import POWER_RECORD
from kubefort_coordinator.lifecycle.hosts import witnesses

from tests.explore.orders import no_answer


def finds(life):
    return lambda agent, stub, order: stub.ReportProbe(fleet_pb2.ReportProbeRequest(id=order.id, life=life))


def test_a_host_is_gone_only_if_every_witness_says_so(simulate):
    def choose():
        return [witness.name for witness in witnesses.choose(coordinator, target)]

    cluster = simulate(3, 2)
    coordinator = cluster.coordinator
    for name in ("w1", "cp1"):
        coordinator.publisher.update_host(name, labels={"topology.kubernetes.io/zone": "a"})
    cluster.power_off("w1", cleanly=True)
    target = coordinator.records.require_host("w1")
    chosen = choose()
    assert (chosen[0], len(chosen)) == ("cp1", 3)

    last = cluster.host(chosen[-1])
    for said, life in (("gone", "gone"), ("alive", "alive"), ("unknown", "unknown"), ("nonsense", "unknown")):
        last.answers["probe"] = finds(said)
        testimony = cluster.do(witnesses.probe(coordinator, target))
        assert (testimony.life, [statement.witness for statement in testimony.statements]) == (life, chosen)

    last.answers["probe"] = no_answer  # as an older agent, which ignores the request
    assert cluster.do(witnesses.probe(coordinator, target)).life == "unknown"
    assert last.name not in choose()


def test_without_a_witness_nothing_is_known():
    assert witnesses.Testimony(()).life == "unknown"


def test_an_announcement_is_stored_until_the_agent_connects_again(cluster):
    records = cluster.coordinator.records
    cluster.coordinator.publisher.update_host("w1", bmc=Bmc("ipmi://127.0.0.1:1", "admin", "password"))
    for name, reboot, expected in (("w1", True, "reboot"), ("w1", False, "shutdown"), ("w2", False, "")):
        cluster.call("AnnounceShutdown", cluster.host(name), reboot=reboot)
        cluster.stop_agent(name)
        assert POWER_RECORD.of(records.require_host(name)).announced == expected
        cluster.start_agent(name)
        assert POWER_RECORD.of(records.require_host(name)) == PowerRecord()
