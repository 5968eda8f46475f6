"""The pace of kube-proxy's rollout."""

import pytest
from kubefort.model.reports.health import HostHealth
from kubefort_coordinator.core.engine.phase import DONE, Wait
from kubefort_coordinator.lifecycle.objects.kube_proxy import UpdateKubeProxy, WaitForKubeProxy
from kubefort_coordinator.lifecycle.objects.phases import ApplyCoreComponents

from tests.explore import orders, rest
from tests.explore.objects import pod

WORKERS = [f"w{index}" for index in range(1, 21)]


class RollingUpdate:
    """The controller of kube-proxy's DaemonSet, with a pod on each worker. Those in `off` count as unavailable."""

    def __init__(self, cluster):
        self.cluster, self.updated, self.off, self.batches = cluster, [], set(), []
        self._report()
        for proxy in cluster.api.all("pods", "kube-system"):
            cluster.api.remove("pods", proxy["metadata"]["name"], "kube-system")

    @property
    def _daemon_set(self):
        return self.cluster.api.get("daemonsets", "kube-proxy", "kube-system")

    @property
    def limit(self):
        return self._daemon_set["spec"]["updateStrategy"].get("rollingUpdate", {}).get("maxUnavailable", 1)

    def roll(self, phase, rounds=100):
        """Run the phase, and replace as many pods as it allows once a minute."""
        cluster = self.cluster
        self._report()
        while isinstance(outcome := cluster.do(phase.run(cluster.coordinator)), Wait) and len(self.batches) < rounds:
            due = [name for name in WORKERS if name not in (*self.updated, *self.off)][: self.limit - len(self.off)]
            for name in due:
                proxy = pod(f"proxy-{name}", name, "DaemonSet", "kube-system")
                cluster.api.add(rest.merged(proxy, {"metadata": {"labels": {"k8s-app": "kube-proxy"}}}))
            self.updated += due
            self.batches.append(len(due))
            self._report()
            cluster.wait(60)
        return outcome

    def _report(self):
        status = {
            "observedGeneration": self._daemon_set["metadata"]["generation"],
            "desiredNumberScheduled": len(WORKERS),
            "updatedNumberScheduled": len(self.updated),
            "numberAvailable": len(WORKERS) - len(self.off),
        }
        self.cluster.api.pin("daemonsets", self._daemon_set, {"status": status})


@pytest.fixture
def cluster(simulate):
    return simulate(1, len(WORKERS))


@pytest.mark.parametrize(
    ("phase", "option", "most"),
    [
        (UpdateKubeProxy, "", 2),
        (UpdateKubeProxy, "1", 1),
        (UpdateKubeProxy, "25%", 5),
        (WaitForKubeProxy, "", 2),
        (WaitForKubeProxy, "25%", 5),
    ],
)
def test_pace_grows_from_one_to_the_limit_and_returns_to_one(cluster, phase, option, most):
    update = RollingUpdate(cluster)
    assert update.roll(phase(max_unavailable=option)) == DONE
    assert (update.batches[0], max(update.batches), sum(update.batches), update.limit) == (1, most, 20, 1)


def test_pods_that_are_ready_but_do_not_sync_do_not_raise_the_pace(cluster):
    for host in cluster.hosts:
        host.answers["health"] = orders.health(HostHealth(proxy_stale=True))
    update = RollingUpdate(cluster)
    update.roll(UpdateKubeProxy(max_unavailable="25%"), rounds=6)
    assert update.batches == [1] * 6


def test_change_after_an_aborted_rollout_starts_with_one_pod(cluster):
    update = RollingUpdate(cluster)
    update.roll(UpdateKubeProxy(max_unavailable="25%"), rounds=4)
    assert update.limit == 5
    cluster.do(ApplyCoreComponents().run(cluster.coordinator))
    assert update.limit == 1


@pytest.mark.parametrize("is_off", [True, False], ids=["host", "agent"])
def test_a_dead_host_or_agent_is_not_waited_for(cluster, is_off):
    update = RollingUpdate(cluster)
    if is_off:
        cluster.power_off("w20")
        update.off = {"w20"}
    else:
        cluster.stop_agent("w20")
    cluster.wait(120)
    assert update.roll(UpdateKubeProxy(max_unavailable="25%")) == DONE
    assert (min(update.batches), max(update.batches), sum(update.batches)) == (1, 5, 20 - is_off)
