"""Changing settings on a running cluster."""

import pytest
from kubefort.errors import KubefortError
from kubefort.model.operations.operation import ConfigureArguments, LabelArguments, NodeChange
from kubefort.model.settings.cluster import ComponentSettings, HostEntry, Taint
from kubefort.model.versions import NO_BALANCERS, ROLE_KEY

from tests.explore.crashes import Killer
from tests.explore.endpoints import Endpoints
from tests.explore.templates import bootstrap_arguments
from tests.support.coordinator.plans import QUICK_GATE, at_each_restart, succeeds, waiting_for

CONTROL_PLANES = ("cp1", "cp2", "cp3")
VERBOSE = ComponentSettings(extra_args={"v": "4"})


def configure(cluster, **changes):
    return succeeds(cluster.run("configure", ConfigureArguments(gate=QUICK_GATE, **changes)))


def flags(cluster, component, hosts=CONTROL_PLANES):
    """Return the value of the component's -v flag in each host's spec."""
    return [cluster.coordinator.publisher.spec(name).cluster.component(component).flag("v") for name in hosts]


def test_settings_roll_out_host_by_host_and_are_then_recorded(simulate):
    cluster = simulate(3, 1)
    coordinator = cluster.coordinator
    seen = at_each_restart(cluster, lambda _: flags(cluster, "kube-apiserver"))
    configure(cluster, components={"kube-apiserver": VERBOSE})
    assert seen == [["", "4", ""], ["", "4", "4"], ["4", "4", "4"]]  # cp1 holds the virtual IP
    assert coordinator.records.require_cluster().cluster.component("kube-apiserver") == VERBOSE
    assert all(host.settings == {} for host in coordinator.records.hosts())
    generations = [host.spec.generation for host in cluster.hosts]
    coordinator.publisher.publish()
    assert [coordinator.publisher.generation(host.name) for host in cluster.hosts] == generations


def test_interrupted_change_is_reverted_only_on_affected_hosts(simulate):
    cluster = simulate(3, 1)
    cluster.coordinator.publisher.update_host("cp2", settings={"etcd": VERBOSE})
    cluster.wait(10)
    assert flags(cluster, "etcd") == ["", "4", ""]
    configure(cluster, components={"etcd": ComponentSettings()})
    assert flags(cluster, "etcd") == ["", "", ""]
    assert ["etcd" in cluster.host(name).spec.restarts for name in CONTROL_PLANES] == [False, True, False]
    assert all(host.settings == {} for host in cluster.coordinator.records.hosts())


def test_kubelet_settings_reach_workers(cluster):
    names = [host.name for host in cluster.hosts]
    ended = configure(cluster, components={"kubelet": VERBOSE})
    assert [phase.host for phase in ended.phases if phase.name == "reconfigure"] == names
    assert flags(cluster, "kubelet", names) == ["4"] * 3


def test_label_and_taint_changes_keep_unmanaged_ones(cluster):
    def on_node():
        node = cluster.node("w1")
        labels = {key: value for key, value in node["metadata"]["labels"].items() if "kubernetes.io" not in key}
        return labels, [taint["key"] for taint in node["spec"]["taints"]]

    configure(cluster, nodes={"w1": NodeChange({"a": "b"})})
    theirs = {"metadata": {"labels": {"theirs": "1"}}, "spec": {"taints": [{"key": "theirs", "effect": "NoExecute"}]}}
    cluster.api.patch("nodes", cluster.node("w1"), theirs)
    configure(cluster, nodes={"w1": NodeChange({"a": None, "c": "d"}, (Taint("dedicated", "NoSchedule", "db"),))})
    assert on_node() == ({"theirs": "1", "c": "d"}, ["theirs", "dedicated"])
    assert cluster.host("w1").spec.node.labels == {"c": "d"}
    configure(cluster, nodes={"w1": NodeChange({"a": "b", "c": None}, untaint=("dedicated:NoSchedule",))})
    assert on_node() == ({"theirs": "1", "a": "b"}, ["theirs"])


def test_operation_waits_until_new_sans_are_served(simulate, monkeypatch):
    cluster = simulate(3, 1)
    endpoints = Endpoints(cluster)
    with monkeypatch.context() as old_certificate:
        old_certificate.setattr(endpoints, "serves", lambda address, *_: address != "192.0.2.3")
        cluster.start("configure", ConfigureArguments(cert_sans=("*.example",)))
        cluster.wait(60)
    assert "192.0.2.3 to serve a certificate" in waiting_for(cluster)
    succeeds(cluster.finish())
    assert cluster.coordinator.records.require_cluster().cluster.cert_sans == ("*.example",)
    assert set(endpoints.handshakes) == {(f"192.0.2.{number}", "any.example") for number in (1, 2, 3)}

    configure(cluster, removed_sans=("*.example",))
    assert {cluster.host(name).applied.cluster.cert_sans for name in CONTROL_PLANES} == {()}


def test_new_hosts_use_the_default_run_mode(cluster):
    configure(cluster, run_modes={"etcd": "docker"})
    cluster.join("cp2", "control-plane")
    succeeds(cluster.finish("join"))
    modes = [cluster.host(name).applied.cluster.component("etcd").run_mode for name in ("cp1", "cp2")]
    assert modes == ["static-pod", "docker"]


def test_bootstrap_accepts_per_host_run_modes(simulate):
    hosts = (HostEntry("cp1", "control-plane"), HostEntry("cp2", "control-plane", run_modes={"etcd": "systemd"}))
    cluster = simulate(hosts=hosts)
    assert [host.applied.cluster.component("etcd").run_mode for host in cluster.hosts] == ["static-pod", "systemd"]


def test_per_host_run_mode_without_a_binary_is_refused(simulate):
    hosts = (HostEntry("cp1", "control-plane", run_modes={"kube-controller-manager": "systemd"}),)
    with pytest.raises(KubefortError, match="no binaries, for kube-controller-manager"):
        simulate(0, 0).start("bootstrap", bootstrap_arguments(hosts))


def test_invalid_settings_are_refused(cluster):
    removed_flag = ComponentSettings(extra_args={"container-runtime": "x"})
    for wanted, words in (
        (ConfigureArguments(nodes={"w9": NodeChange({"a": "b"})}), "there is no host w9"),
        (ConfigureArguments(components={"etcdd": VERBOSE}), "components.etcdd"),
        (ConfigureArguments(components={"kubelet": removed_flag}), r"v1\.35\.6 does not support --container-runtime"),
    ):
        with pytest.raises(KubefortError, match=words):
            cluster.start("configure", wanted)


def test_configure_survives_a_crash_at_every_journal_entry(simulate):
    cluster = simulate(3, 1)
    killer, components = Killer(cluster), {"etcd": VERBOSE, "kube-scheduler": VERBOSE}
    ended = succeeds(killer.run("configure", ConfigureArguments(components=components, gate=QUICK_GATE)))
    assert len(killer.seen) >= 4 * len(ended.phases)
    assert flags(cluster, "etcd") == flags(cluster, "kube-scheduler") == ["4"] * 3


def test_control_plane_workloads_change_in_both_directions(simulate):
    cluster = simulate(3, 1)

    def tainted():
        names = [name for name in CONTROL_PLANES if cluster.node(name)["spec"]["taints"]]
        assert names == [name for name in CONTROL_PLANES if not cluster.host(name).spec.cluster.control_plane_workloads]
        return names

    succeeds(cluster.run("label", LabelArguments("cp2", NodeChange(untaint=(ROLE_KEY,)))))
    assert tainted() == ["cp1", "cp3"]
    for workloads, expected, label in ((True, [], None), (False, list(CONTROL_PLANES), "")):
        configure(cluster, fields={"control_plane_workloads": workloads})
        assert tainted() == expected
        assert cluster.node("cp1")["metadata"]["labels"].get(NO_BALANCERS) == label
