"""Conversion of run modes."""

import pytest
from kubefort.errors import KubefortError
from kubefort.kubeadm.names import OWN_PROXY
from kubefort.model.operations.operation import ConvertArguments
from kubefort.model.settings.cluster import ComponentSettings
from kubefort_coordinator.lifecycle.reconfigure.convert import RecordRunModes

from tests.explore.crashes import Killer
from tests.explore.templates import bootstrap_arguments, entries
from tests.support.coordinator.plans import QUICK_GATE, succeeds, waiting_for


def convert(*components, to="systemd", hosts=()):
    return ConvertArguments(components, to, hosts=hosts, gate=QUICK_GATE)


def modes(cluster, component):
    """Return the component's run mode on each control-plane host."""
    return [host.spec.cluster.component(component).run_mode for host in cluster.hosts if host.spec.is_control_plane]


def test_hosts_convert_one_at_a_time_with_leadership_transfer(simulate):
    cluster, order = simulate(3, 1), []
    coordinator = cluster.coordinator

    def note(spec):
        for component in ("kube-apiserver", "etcd"):
            if spec.cluster.component(component).run_mode == "systemd" and (spec.node.name, component) not in order:
                order.append((spec.node.name, component))

    for host in cluster.hosts[:3]:
        host.on_apply = note
    succeeds(cluster.run("convert", convert("kube-apiserver", "etcd")))
    assert order == [(name, component) for name in ("cp2", "cp3", "cp1") for component in ("kube-apiserver", "etcd")]
    assert cluster.etcd.log == ["cp2 leads"]
    recorded = coordinator.records.require_cluster().cluster
    assert [recorded.component(name).run_mode for name in ("etcd", "kube-scheduler")] == ["systemd", "static-pod"]
    assert all(not host.run_modes for host in coordinator.records.hosts())
    binaries = {artifact.name for artifact in cluster.host("cp2").applied.artifacts if artifact.kind == "binary"}
    assert binaries >= {"etcd", "kube-apiserver"}
    assert "kube-scheduler" not in binaries


def test_single_host_can_have_its_own_run_mode(simulate):
    cluster = simulate(3, 1)
    succeeds(cluster.run("convert", convert("kube-scheduler", to="docker", hosts=("cp2",))))
    assert modes(cluster, "kube-scheduler") == ["static-pod", "docker", "static-pod"]
    succeeds(cluster.run("convert", convert("kube-scheduler", to="static-pod")))
    assert modes(cluster, "kube-scheduler") == ["static-pod"] * 3


def test_converting_kube_proxy_labels_nodes_for_the_daemon_set(cluster):
    names = [host.name for host in cluster.hosts]
    for mode, labelled in (("docker", names), ("static-pod", [])):
        succeeds(cluster.run("convert", convert("kube-proxy", to=mode)))
        assert [name for name in names if OWN_PROXY in cluster.node(name)["metadata"]["labels"]] == labelled
        pods = [pod for pod in cluster.api.all("pods") if pod["metadata"]["name"].startswith("kube-proxy")]
        assert len(pods) == len(names) - len(labelled)
        assert {host.spec.cluster.component("kube-proxy").run_mode for host in cluster.hosts} == {mode}
        assert cluster.coordinator.records.require_cluster().cluster.component("kube-proxy").run_mode == mode


def test_convert_waits_for_quorum_and_resumes_after_abort(simulate):
    cluster = simulate(3, 1)
    cluster.host("cp1").member.errors = ("corrupt",)
    id = cluster.start("convert", convert("etcd", hosts=("cp2", "cp3"))).id
    cluster.wait(60)
    assert "2 are needed" in waiting_for(cluster)
    assert modes(cluster, "etcd") == ["static-pod"] * 3
    cluster.abort()
    cluster.host("cp1").member.errors = ()
    assert succeeds(cluster.run("convert", convert("etcd", hosts=("cp2", "cp3")))).id == id
    assert modes(cluster, "etcd") == ["static-pod", "systemd", "systemd"]


def test_invalid_conversions_are_refused(cluster):
    for wanted, words in (
        (convert("coredns"), "convert coredns"),
        (convert("etcd", hosts=("w1",)), "w1: not a host"),
        (convert("kube-controller-manager"), "no binaries, for kube-controller-manager"),
        (convert(to="docker", hosts=("cp1",)), "nothing to convert"),
    ):
        with pytest.raises(KubefortError, match=words):
            cluster.start("convert", wanted)
    assert "convert" not in [state.kind for state in cluster.operations]


def test_bootstrap_with_systemd_units_requires_binaries(simulate):
    components = {"kube-controller-manager": ComponentSettings(run_mode="systemd")}
    with pytest.raises(KubefortError, match="no binaries, for kube-controller-manager"):
        simulate(0, 0).start("bootstrap", bootstrap_arguments(entries(1, 0), components=components))


def test_dry_run_lists_the_phases(simulate):
    state = simulate(3, 1, vip=None).start("convert", convert("etcd", "kube-scheduler", to="docker"), dry_run=True)
    first, second, third = ([("convert", name)] * 2 for name in ("cp1", "cp2", "cp3"))
    gate = ("gate", "")
    assert [(phase.name, phase.host) for phase in state.phases] == [
        *(("record-health", ""), *first, gate, *second, gate, *third),
        *(("record-run-modes", ""), gate),
    ]
    changes = [phase.title for phase in state.phases if phase.name in ("convert", "record-run-modes")]
    assert ["etcd" in title for title in changes[:2]] == [True, False], "etcd is converted first"
    assert all("docker" in title for title in changes)


def test_convert_survives_a_crash_at_every_journal_entry(simulate):
    cluster = simulate(3, 1)
    killer = Killer(cluster)
    ended = succeeds(killer.run("convert", convert("etcd", "kube-scheduler")))
    assert len(killer.seen) == 4 * len(ended.phases)
    assert modes(cluster, "etcd") == modes(cluster, "kube-scheduler") == ["systemd"] * 3


def test_host_that_joined_during_the_conversion_keeps_its_run_mode(simulate):
    cluster = simulate(3, 1)
    for name in ("cp1", "cp2"):
        cluster.coordinator.publisher.update_host(name, run_modes={"etcd": "systemd"})
        cluster.wait(10)
    cluster.do(RecordRunModes(components=("etcd",), to="systemd").run(cluster.coordinator))
    assert cluster.coordinator.records.require_cluster().cluster.component("etcd").run_mode == "systemd"
    assert modes(cluster, "etcd") == ["systemd", "systemd", "static-pod"]
