"""Removing, replacing and labelling nodes: drains, quorum checks, and labels and taints that persist."""

import pytest
from kubefort.errors import KubefortError, Refused
from kubefort.model.operations.operation import DrainSettings, LabelArguments, NodeChange, ResetArguments
from kubefort.model.settings.cluster import HostEntry, Taint
from kubefort_coordinator.core.state.records.documents import LabelsAndTaints

from tests.explore.objects import cordons, evictions, pod
from tests.explore.templates import entries

REMOVE = DrainSettings()
CONTROL_PLANE_ROLE = "node-role.kubernetes.io/control-plane"


def test_remove_drains_the_node_first(cluster):
    cluster.api.add(pod("web-1", "w1"))
    cluster.api.add(pod("web-2", "w2"))
    state = cluster.run("reset", ResetArguments("w1", drain=REMOVE))
    assert (state.title, state.status) == ("Remove w1", "succeeded")
    assert cordons(cluster.writes) == ["cordon w1"]
    writes = [str(write) for write in cluster.writes if write.target.resource in ("nodes", "pods")]
    assert writes == ["PATCH nodes/w1", "POST pods/web-1/eviction", "DELETE nodes/w1"]
    assert cluster.host("w1").applied.stage == "absent"


def test_removal_that_would_lose_quorum_is_refused_before_the_drain(simulate):
    cluster = simulate(3, 2)
    cluster.host("cp2").member.errors = ("corrupt",)
    ended = cluster.run("reset", ResetArguments("cp3", True, REMOVE))
    assert (ended.status, "etcd members would be healthy" in ended.error, cluster.writes) == ("failed", True, [])


def test_refused_removal_uncordons_the_node(simulate):
    def fail_a_member_during_the_drain(request):
        if evictions([request]) and not request.is_dry_run:
            cluster.host("cp2").member.errors = ("corrupt",)

    cluster = simulate(3, 2)
    cluster.api.add(pod("web", "cp3"))
    cluster.intercept(fail_a_member_during_the_drain)
    ended = cluster.run("reset", ResetArguments("cp3", True, REMOVE))
    assert ended.status == "failed"
    assert "only 1 of 2 etcd members would be healthy" in ended.error
    cluster.wait_until(lambda: cordons(cluster.writes) == ["cordon cp3", "uncordon cp3"])
    assert "DELETE nodes/cp3" not in map(str, cluster.writes)


def test_removing_the_last_host_of_a_role_is_refused(simulate):
    cluster = simulate(1, 1)
    with pytest.raises(Refused, match=r"w1.*last worker"):
        cluster.start("reset", ResetArguments("w1", drain=REMOVE))
    for force in (False, True):
        with pytest.raises(Refused, match=r"cp1.*last control-plane"):
            cluster.start("reset", ResetArguments("cp1", force, REMOVE))
    assert cluster.run("reset", ResetArguments("w1", True, REMOVE)).status == "succeeded"


def test_labels_and_taints_survive_a_rejoin(simulate):
    cluster = simulate(hosts=(*entries(1, 1), HostEntry("w2", "worker", labels={"a": "b"})))
    gpu = Taint("gpu", "NoSchedule")
    state = cluster.run("label", LabelArguments("w2", NodeChange({"disk": "ssd", "a": None}, (gpu,))))
    assert (state.status, state.title.endswith("w2: a- disk=ssd gpu:NoSchedule")) == ("succeeded", True)
    node = cluster.node("w2")
    assert node["metadata"]["labels"]["disk"] == "ssd"
    assert node["spec"]["taints"] == [{"key": "gpu", "effect": "NoSchedule"}]

    assert cluster.run("reset", ResetArguments("w2", drain=REMOVE)).status == "succeeded"
    host = cluster.join("w2")
    assert cluster.finish("join").status == "succeeded"
    assert (host.spec.node.labels, host.spec.node.taints) == ({"disk": "ssd"}, (gpu,))  # without a=b from cluster.yaml


def test_invalid_label_changes_are_refused(cluster):
    for change, words in (
        (LabelArguments("w1", NodeChange()), "no label or taint"),
        (LabelArguments("w1", NodeChange({"a b": "c"})), "not a valid label"),
        (LabelArguments("cp1", NodeChange({CONTROL_PLANE_ROLE: None})), CONTROL_PLANE_ROLE),
        (LabelArguments("cp9", NodeChange({"a": "b"})), "there is no host cp9"),
    ):
        with pytest.raises(KubefortError, match=words):
            cluster.start("label", change)


def test_a_dead_control_plane_is_replaced(simulate):
    cluster, replacement = simulate(3, 2), ResetArguments("cp3", successor="cp4")
    cluster.run("label", LabelArguments("cp3", NodeChange({"rack": "7"}, untaint=(CONTROL_PLANE_ROLE,))))
    with pytest.raises(Refused, match=r"cp3.*still connected"):
        cluster.start("reset", replacement)
    cluster.power_off("cp3")
    cluster.wait(60)
    with pytest.raises(KubefortError, match=r"w1.*joined"):
        cluster.start("reset", ResetArguments("cp3", successor="w1"))

    state = cluster.run("reset", replacement)
    assert (state.status, state.title) == ("succeeded", "Replace cp3 with cp4"), state.error
    assert cluster.etcd.log == ["remove cp3"]
    successor = cluster.join("cp4", "control-plane")
    assert cluster.finish("join").status == "succeeded"
    assert successor.spec.node.labels == {"rack": "7"}
    assert [bool(cluster.node(name)["spec"]["taints"]) for name in ("cp2", "cp4")] == [True, False]
    assert cluster.coordinator.records.require_cluster().node_metadata.keys() == {"cp4"}


def places_that_name(host, coordinator):
    """Return the attributes of the coordinator and of its components that have an entry for a host."""
    attributes = dict(vars(coordinator))
    components = {**vars(coordinator), **vars(coordinator.questions)}
    for component_name, component in components.items():
        for name, value in getattr(component, "__dict__", {}).items():
            attributes[f"{component_name}.{name}"] = value
    places = []
    for name, value in attributes.items():
        if not isinstance(value, dict | set):
            continue
        if any(key == host or (isinstance(key, tuple) and host in key) for key in value):
            places.append(name)
    return places


def test_a_removed_host_leaves_nothing_in_memory(cluster):
    coordinator = cluster.coordinator
    coordinator.events.warn_rarely("w1", "ClockSkew", "the clock is wrong")
    coordinator.timers.elapsed("snapshot-copy", "w1")
    with pytest.raises(TimeoutError):
        cluster.do(coordinator.questions.keys.ask("w1", (), timeout=0.0, if_silent=0.0))

    assert cluster.run("reset", ResetArguments("w1", drain=REMOVE)).status == "succeeded"
    cluster.wait(60)
    assert "budgets" in places_that_name("w1", coordinator)
    coordinator.forget_removed_hosts()
    assert places_that_name("w1", coordinator) == []
    assert {"budgets", "sessions._sessions", "publisher._notifiers"} <= set(places_that_name("w2", coordinator))


def test_labels_are_kept_only_for_the_last_removed_hosts(cluster, monkeypatch):
    monkeypatch.setattr("kubefort_coordinator.lifecycle.reset.phases.LABELS_KEPT", 2)
    coordinator = cluster.coordinator
    coordinator.publisher.update_host("w1", labels={"rack": "7"})
    removal_times = {"a-newer": 2.0, "b-older": 1.0, "w2": 3.0}  # w2 has rejoined
    coordinator.publisher.update_cluster(
        node_metadata={name: LabelsAndTaints({"rack": "1"}, removed=time) for name, time in removal_times.items()}
    )
    assert cluster.run("reset", ResetArguments("w1", drain=REMOVE)).status == "succeeded"
    assert coordinator.records.require_cluster().node_metadata.keys() == {"a-newer", "w1"}


def test_replace_keeps_a_healthy_member_whose_agent_is_down(simulate):
    """Only the agent is down. Going from three members to two would leave etcd with no fault tolerance."""
    cluster = simulate(3, 2)
    cluster.stop_agent("cp3")
    ended = cluster.run("reset", ResetArguments("cp3", successor="cp4"))
    assert (ended.status, "no fault tolerance" in ended.error, cluster.etcd.log) == ("failed", True, [])
