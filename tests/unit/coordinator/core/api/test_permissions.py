"""The role that each operation needs."""

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import msgspec
import pytest
from kubefort.model.hosts.status import Facts
from kubefort.model.network.bgp import Bgp, BgpPeer
from kubefort.model.operations.operation import OperationState
from kubefort.model.settings.cluster import Cluster
from kubefort.v1 import control_pb2
from kubefort_coordinator.core.api.permissions import OPERATOR_TYPES, role_for_operation, role_for_request
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import journal
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import (
    ClusterRecord,
    CoordinatorSettings,
    HostRecord,
    OperationRecord,
    TokenRecord,
)
from kubefort_coordinator.registry import with_features

from tests.support.coordinator.kinds import OPERATION_TYPES, PLANNERS

TRUSTED = "example.com.node-restriction.kubernetes.io/pci"


@pytest.fixture(scope="module")
def coordinator(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Coordinator]:
    with closing(with_features(Coordinator(tmp_path_factory.mktemp("permissions")))) as made:
        yield made


@pytest.fixture(scope="module")
def records(coordinator: Coordinator) -> Records:
    records, facts = coordinator.records, Facts("", "", "")
    records.put_settings(CoordinatorSettings("192.0.2.4"))
    records.put_host(HostRecord("cp", "control-plane", "192.0.2.1", facts, 0))
    records.put_host(HostRecord("w", "worker", "192.0.2.2", facts, 1))
    records.put_host(HostRecord("trusted", "worker", "192.0.2.3", facts, 2, labels={TRUSTED: "true"}))
    records.put_host(HostRecord("coordinator", "worker", "192.0.2.4", facts, 3))
    return records


@pytest.mark.parametrize(
    ("kind", "arguments", "role"),
    [
        ("drain", {"host": "w"}, "operator"),
        ("reset", {"host": "w", "force": True}, "operator"),
        ("drain", {"host": "w", "drain": {"confirmed": True}}, "operator"),
        ("drain", {"host": "w", "drain": {"ignoredWorkloads": ["shop/db"]}}, "operator"),
        ("upgrade", {"drain": {"downtime": ["StatefulSet shop/db"], "answered": True}}, "operator"),
        ("upgrade", {"drain": {"downtime": ["StatefulSet shop/db"], "answered": True, "confirmed": True}}, "admin"),
        ("vip-move", {"host": "cp"}, "operator"),
        ("restart", {"component": "containerd"}, "operator"),
        ("label", {"host": "w", "change": {"labels": {"disk": "ssd"}}}, "operator"),
        ("upgrade", {"version": "v1.36.3", "gate": {"soakS": 1}}, "operator"),
        ("upgrade-component", {"component": "etcd"}, "operator"),
        ("multi-minor-upgrade", {"confirmed": ["a step"], "yes": True, "etcdOnly": True}, "operator"),
        ("etcd-snapshot", {"name": "a"}, "operator"),
        *((kind, {"host": host}, "admin") for kind in ("reset", "join") for host in ("cp", "trusted", "coordinator")),
        ("label", {"host": "w", "change": {"labels": {TRUSTED: "true"}}}, "admin"),
        ("label", {"host": "w", "change": {"labels": {"node-role.kubernetes.io/control-plane": ""}}}, "admin"),
        *((kind, {"gate": {"command": ["sh"]}}, "admin") for kind in OPERATOR_TYPES),
        ("reset", {"host": "w", "successor": "new"}, "admin"),  # only an admin can create its token
        ("upgrade", {"aNewArgument": 1}, "admin"),
        ("upgrade-component", {"component": "containerd"}, "admin"),
        ("etcd-snapshot", {"file": "/etc/shadow"}, "admin"),
        *((kind, {}, "admin") for kind in ("apply", "configure", "bootstrap", "adopt", "convert", "load-balancer")),
        *((kind, {}, "admin") for kind in ("rotate", "import-certificates", "etcd-restore", "store", "self-upgrade")),
        ("a-new-kind", {}, "admin"),
        ("reboot", {"all": True}, "admin"),
        ("upgrade", {"drain": {"onTimeout": "ignore", "timeoutS": 5}}, "operator"),
        *(
            (kind, {"drain": drain}, "admin")  # it would apply to the trusted hosts too
            for kind in ("upgrade", "multi-minor-upgrade", "upgrade-component")
            for drain in (
                {"onTimeout": "delete"},
                {"deleteEmptydirData": True},
                {"confirmed": True},
                {"deleteUnmanagedPods": True},
                {"ignoreAdmissionErrors": True},
            )
        ),
    ],
)
def test_role_for_operation(records: Records, kind: str, arguments: dict[str, Any], role: str) -> None:
    assert role_for_operation(kind, arguments, records) == role


@pytest.mark.parametrize(
    ("labels", "role"),
    [
        ({"rack": "1"}, "admin"),  # half of a selector
        ({"rack": "2"}, "operator"),
        ({"rack": None}, "operator"),
        ({"open": "yes"}, "operator"),
        ({"open": "no"}, "admin"),  # the next entry for that router has a password
        ({"open": None}, "admin"),
        ({"disk": "ssd"}, "operator"),
    ],
)
def test_a_label_that_leads_to_a_bgp_password_needs_an_admin(records: Records, labels: Any, role: str) -> None:
    peers = (
        BgpPeer("192.0.2.251", 1, host_selector={"rack": "1", "bgp": "on"}, password_file="a"),
        BgpPeer("192.0.2.252", 1, host_selector={"rack": "2"}),
        BgpPeer("192.0.2.253", 1, host_selector={"open": "yes"}),
        BgpPeer("192.0.2.253", 1, hosts=("w",), password_file="b"),
    )
    records.put_cluster(ClusterRecord(Cluster("v1.36.2", bgp=Bgp(2, peers)), "cp"))
    arguments = journal.stored(
        msgspec.convert({"host": "w", "change": {"labels": labels}}, OPERATION_TYPES["label"].arguments)
    )
    assert role_for_operation("label", arguments, records) == role


def test_table_names_only_existing_kinds_and_arguments() -> None:
    for name, allowed in OPERATOR_TYPES.items():
        arguments = (OPERATION_TYPES.get(name) or PLANNERS[name]).arguments
        assert set(allowed) <= {each.encode_name for each in msgspec.structs.fields(arguments)}


def test_resuming_needs_the_role_for_the_whole_queue(coordinator: Coordinator, records: Records) -> None:
    first = OperationState("restart-1", "restart", "", "paused", (), next="configure-2")
    second = OperationState("configure-2", "configure", "", "queued", (), after="restart-1", next="restart-3")
    third = OperationState("restart-3", "restart", "", "queued", (), after="configure-2")
    for state in (first, second, third):
        records.put_operation(OperationRecord(state, {}))
    for state in (first, third):
        request = control_pb2.ResumeOperationRequest(id=state.id)
        assert role_for_request("/kubefort.v1.ControlService/ResumeOperation", request, coordinator) == "admin"


def test_resuming_an_aborted_part_of_a_queue_needs_the_role_for_its_start(
    coordinator: Coordinator, records: Records
) -> None:
    first = OperationState("configure-4", "configure", "", "aborted", (), next="restart-5")
    second = OperationState("restart-5", "restart", "", "aborted", (), after="configure-4")
    records.put_operation(OperationRecord(second, {}, deferred=True))
    request = control_pb2.ResumeOperationRequest(id=second.id)
    for state, role in ((first, "admin"), (msgspec.structs.replace(first, status="succeeded"), "operator")):
        records.put_operation(OperationRecord(state, {}))
        assert role_for_request("/kubefort.v1.ControlService/ResumeOperation", request, coordinator) == role


def role_for(coordinator: Coordinator, request: Any) -> str:
    method = f"/kubefort.v1.ControlService/{request.DESCRIPTOR.name.removesuffix('Request')}"
    return role_for_request(method, request, coordinator)


@pytest.mark.parametrize("host", ["w", "cp", "trusted", "coordinator"])
def test_reboot_needs_the_role_of_a_drain(records: Records, host: str) -> None:
    drain = role_for_operation("drain", {"host": host}, records)
    assert role_for_operation("reboot", {"hosts": ["w", host]}, records) == drain


@pytest.mark.parametrize("host", ["w", "trusted"])
def test_ignoring_checks_and_deleting_a_token_need_the_role_for_their_host(
    coordinator: Coordinator, records: Records, host: str
) -> None:
    role = role_for_operation("join", {"host": host, "ignoredChecks": ["all"]}, records)
    records.put_operation(OperationRecord(OperationState("restart-6", "restart", "", "failed", ()), {}, (host,)))
    assert role_for(coordinator, control_pb2.ResumeOperationRequest(id="restart-6")) == "operator"
    assert role_for(coordinator, control_pb2.ResumeOperationRequest(id="restart-6", ignored_checks=["all"])) == role
    records.put_token(TokenRecord("abcdef", "", "worker", 1, 0.0, host=host))
    assert role_for(coordinator, control_pb2.DeleteTokenRequest(id="abcdef")) == role


def test_interrupting_an_operation_needs_the_role_to_abort_it(coordinator: Coordinator, records: Records) -> None:
    start = control_pb2.StartOperationRequest(kind="reset", arguments=b'{"host": "w"}')
    resume = control_pb2.ResumeOperationRequest(id="reset-7")
    records.put_operation(OperationRecord(OperationState("reset-7", "reset", "", "failed", ()), {"host": "w"}, ("w",)))
    for arguments, role in (({"host": "w"}, "operator"), ({"host": "w", "successor": "new"}, "admin")):
        running = OperationState("reset-8", "reset", "", "running", ())
        records.put_operation(OperationRecord(running, {**arguments}, ("w",)))
        requests = (control_pb2.AbortOperationRequest(id="reset-8"), start, resume)
        assert {role_for(coordinator, each) for each in requests} == {role}
    records.delete_operation("reset-8")
