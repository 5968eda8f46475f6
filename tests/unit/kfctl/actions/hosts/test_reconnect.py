"""`kfctl address reconnect` on w1, whose coordinator has moved from OLD to ADDRESS."""

import json
import shutil

import pytest
from kfctl.api import credentials
from kubefort.model import document
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.settings.cluster import Cluster
from kubefort.system import paths
from msgspec.structs import replace

from tests.explore.simulation import ADDRESS
from tests.support.kfctl.identities import of_another_cluster
from tests.support.kfctl.machine import Machine

OLD, SILENT = "192.0.2.9", "192.0.2.8"


@pytest.fixture
def w1(cluster):
    machine = Machine(cluster, "w1")
    machine.point_agent_at(OLD)
    operator = replace(credentials.read(cluster.admin_config), address=f"{OLD}:7444")
    credentials.save(machine.path(paths.OPERATOR_CONFIG), operator)
    return machine


def tried(machine):
    return [address.rpartition(":")[0] for address in machine.agent_settings["coordinator"]]


def used_by_kfctl(machine):
    return credentials.read(machine.path(paths.OPERATOR_CONFIG)).address


def test_agent_and_kfctl_follow_a_verified_coordinator(w1):
    before = w1.identity
    assert w1.kfctl("address", "reconnect", ADDRESS).exit_code == 0
    assert (tried(w1), w1.services, w1.identity) == ([ADDRESS], ["restart the agent"], before)
    assert used_by_kfctl(w1) == f"{ADDRESS}:7444"


def test_worker_of_three_lost_coordinators_follows_the_restored_one(w1):
    lost = tuple(Node(f"cp{number}", f"192.0.2.10{number}", "control-plane") for number in (1, 2, 3))
    w1.host.is_stuck = True
    w1.host.spec = replace(w1.host.spec, peers=lost, store_epoch=1)
    assert w1.kfctl("address", "reconnect", ADDRESS).exit_code == 0
    assert (tried(w1), w1.services) == ([ADDRESS], ["restart the agent"])


@pytest.mark.parametrize("case", ["other cluster", "unknown host", "no answer", "dry run"])
def test_nothing_changes_unless_the_coordinator_accepts_the_host(cluster, w1, case):
    if case == "other cluster":
        of_another_cluster("w1").save(w1.path(paths.IDENTITY))
    elif case == "unknown host":
        cluster.call("RevokeHost", name="w1")
    address = SILENT if case == "no answer" else ADDRESS
    result = w1.kfctl("address", "reconnect", address, *(["--dry-run"] if case == "dry run" else []))
    assert (result.exit_code == 0) == (case == "dry run")
    assert (tried(w1), used_by_kfctl(w1), w1.services) == ([OLD], f"{OLD}:7444", [])


def test_moved_host_does_not_need_an_answer_and_keeps_the_previous_address(w1):
    async def addresses():
        return ("10.9.0.2",)

    w1.replaced["kfctl.local.this_host.addresses"] = addresses
    assert json.loads(w1.kfctl("address", "reconnect", SILENT, "-o", "json").stdout)["status"] == "waiting"
    assert tried(w1) == [SILENT, OLD]


def test_machine_outside_the_cluster_updates_only_kfctl(w1):
    shutil.rmtree(w1.path(paths.IDENTITY))
    assert w1.kfctl("address", "reconnect", ADDRESS).exit_code == 0
    assert (used_by_kfctl(w1), tried(w1), w1.services) == (f"{ADDRESS}:7444", [OLD], [])


@pytest.mark.parametrize(("own", "used"), [(OLD, "127.0.0.1"), ("192.0.2.8", OLD)])
def test_kfctl_reaches_a_local_coordinator_whose_address_is_gone(tmp_path, monkeypatch, own, used):
    config = tmp_path / "kfctl.json"
    monkeypatch.setattr(paths, "OPERATOR_CONFIG", config)
    monkeypatch.setattr(paths, "SPEC", tmp_path / "spec.json")
    credentials.save(config, credentials.Operator(f"{OLD}:7444", of_another_cluster("root")))
    paths.SPEC.write_bytes(document.encode(NodeSpec(1, Cluster("v1.36.2"), Node("w1", own, "worker"), "node")))
    assert credentials.load(config).address == f"{used}:7444"
    assert credentials.read(config).address == f"{OLD}:7444"
