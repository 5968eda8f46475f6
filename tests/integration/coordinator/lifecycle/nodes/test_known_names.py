"""A machine joins under a name that the cluster knows: that of a dead host, or of a node from `kubeadm join`."""

import re

import pytest
from kubefort.errors import Refused

from tests.support.coordinator.health import doctor
from tests.support.kfctl.fixes import faults

NEW_ADDRESS = "192.0.2.77"  # in the simulator, which has no sockets


def token_in(output):
    return re.search(r"kfctl join \S+ --token (\S+)", output)[1]


def commands_in(hint):
    return re.findall(r"`([^`]+)`", hint)


@pytest.mark.parametrize(("name", "role"), [("w2", "worker"), ("cp3", "control-plane")])
def test_a_dead_host_is_replaced_under_its_own_name_at_another_address(simulate, name, role):
    cluster = simulate(3, 2)
    assert cluster.kfctl(f"node label {name} rack=7").exit_code == 0
    replace = f"node remove {name} --replace-with {name} --yes"
    assert cluster.kfctl(replace).exit_code != 0, "it is still connected"
    cluster.power_off(name)
    cluster.wait(120)
    new_machine = {"address": NEW_ADDRESS, "other_facts": {"machine_id": "new"}}
    with pytest.raises(Refused) as refusal:
        cluster.join(name, role, **new_machine)
    assert f"kfctl node remove {name} --replace-with {name}" in commands_in(refusal.value.hint)

    result = cluster.kfctl(replace)
    assert result.exit_code == 0, result.output
    cluster.hosts.remove(cluster.host(name))
    cluster.join(name, token=token_in(result.stdout), **new_machine)
    assert cluster.finish("join").status == "succeeded"
    host = cluster.coordinator.records.require_host(name)
    assert (host.role, host.address, host.joined) == (role, NEW_ADDRESS, True)
    assert cluster.node(name)["metadata"]["labels"]["rack"] == "7"


def add_node(cluster, ready, labels=None):
    """Add a Node without an agent."""
    condition = {"type": "Ready", "status": ready, "message": "cni plugin not initialized"}
    node = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": "w9", "labels": labels or {}}, "spec": {}}
    return cluster.api.add(node | {"status": {"conditions": [condition]}}, pinned=True)


def steps_by_hand(cluster):
    (finding,) = [finding for finding in doctor(cluster) if finding.hosts == ("w9",)]
    assert list(faults(finding)) == []
    return [fix for fix in finding.fixes if fix.kind == "by-hand"]


def test_doctor_and_join_lead_from_kubeadm_join_to_a_member(cluster):
    node = add_node(cluster, ready="False")
    (fix,) = steps_by_hand(cluster)
    assert commands_in(fix.description) == ["kubeadm reset", "kfctl join"]
    with pytest.raises(Refused) as refusal:
        cluster.join("w9")
    assert commands_in(refusal.value.hint) == [" ".join(fix.arguments), "kubeadm reset"]

    cluster.api.unpin("nodes", node)
    cluster.join("w9", token=token_in(cluster.kfctl(*fix.arguments[1:]).stdout))
    assert cluster.finish("join").status == "succeeded"
    assert cluster.node("w9")["spec"]["podCIDR"]
    assert [finding.reason for finding in doctor(cluster) if "w9" in finding.hosts] == []


def test_a_control_plane_node_from_kubeadm_keeps_its_role(cluster):
    add_node(cluster, ready="False", labels={"node-role.kubernetes.io/control-plane": ""})
    (fix,) = steps_by_hand(cluster)
    assert fix.arguments[-4:] == ("--role", "control-plane", "--host", "w9")


def test_a_node_without_a_running_kubelet_is_not_told_to_join(cluster):
    add_node(cluster, ready="Unknown")
    assert steps_by_hand(cluster) == []
