"""Choose add-ons by name on simulated hosts. The bundle has no helm, so no chart is fetched."""

from kubefort.errors import Unavailable
from kubefort.model.hosts.status import Check
from kubefort.model.settings.addons import Addon, AddonArguments
from kubefort.model.settings.named_addons import BASIC, ENFORCER, RETRY
from kubefort_coordinator.lifecycle.addons import charts, drift

from tests.explore.templates import bootstrap_arguments, entries


def test_a_cluster_is_created_although_the_basic_addons_cannot_be_fetched(simulate):
    cluster, hosts = simulate(0, 0), entries(1, 1)
    cluster.start("bootstrap", bootstrap_arguments(hosts, addons=tuple(map(Addon, BASIC))))
    for entry in hosts:
        cluster.join(entry.name, entry.role)
    state = cluster.finish("bootstrap")
    assert (state.status, state.error) == ("succeeded", "")
    assert [RETRY in phase.warnings for phase in state.phases if phase.name == "install-addon"] == [True, True]
    assert [problem.severity for problem in drift.problems(cluster.coordinator)] == ["warning", "warning"]


def test_the_hosts_get_the_modules_of_the_enforcer_only_if_all_have_them(cluster, monkeypatch):
    async def offline(*_):
        raise Unavailable("offline")

    def choose():
        state = cluster.run("addons", AddonArguments((Addon(ENFORCER),), install=(ENFORCER,)))
        return state.status, cluster.host("cp1").spec.modules

    monkeypatch.setattr(charts, "_download", offline)
    cluster.host("w2").preflight = (Check("Module-nft_queue", "error", "not found"),)
    assert choose() == ("failed", ())
    cluster.host("w2").preflight = ()
    assert choose() == ("succeeded", ("nft_queue", "nfnetlink_queue"))
    assert [problem.severity for problem in drift.problems(cluster.coordinator)] == ["error"]
