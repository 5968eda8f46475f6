"""Rolling out `files`, `registries` and `proxy`, with real streams and fake etcd and API servers."""

import json
from typing import Any

import msgspec
import pytest
from kubefort.errors import InvalidInput
from kubefort.model import document
from kubefort.model.operations.operation import ApplyArguments, ConfigureArguments
from kubefort.model.settings.host_files import secret_name, sources
from kubefort_coordinator.core.operations import stored_files
from kubefort_coordinator.features.apply import planner, view

from tests.support.coordinator.running import CONTROL_PLANES, QUICK_GATE, Running

POLICY = "/etc/kubernetes/audit.yaml"
MOTD = {"path": "/etc/motd", "source": "file", "allHosts": True}
AUDIT = {
    "files": [{"path": POLICY, "source": "file"}],
    "components": {"kube-apiserver": {"extraArgs": {"audit-policy-file": POLICY}}},
}


def plan(running: Running, content: bytes, **settings: Any) -> tuple[tuple[str, document.Document], ...]:
    coordinator = running.world.coordinator
    file = json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", **settings}).encode()
    steps = planner.plan(
        ApplyArguments("f", file, {"file": coordinator.pki.store_file(content, dry_run=content == b"unused")}),
        coordinator,
    )
    assert content not in document.encode((steps.operations, steps.differences))
    return steps.operations


async def apply(running: Running, content: bytes, **settings: Any) -> None:
    for kind, arguments in plan(running, content, **settings):
        ended = await running.end((await running.start(kind, msgspec.structs.replace(arguments, gate=QUICK_GATE))).id)
        assert (ended.status, ended.error) == ("succeeded", "")
    assert plan(running, content, **settings) == ()


async def test_file_and_flag_arrive_together_on_one_control_plane_at_a_time(running: Running) -> None:
    await running.bootstrap()
    coordinator, seen = running.world.coordinator, []
    update = coordinator.publisher.update_host

    def spy(name: str, **changes: Any) -> None:
        update(name, **changes)
        if "restarts" in changes and name in CONTROL_PLANES:
            clusters = [coordinator.publisher.spec(each).cluster for each in CONTROL_PLANES]
            seen.append([len(each.files) + len(each.component("kube-apiserver").extra_args) for each in clusters])

    coordinator.publisher.update_host = spy  # type: ignore[method-assign]
    await apply(running, b"SECRET-1", **AUDIT)
    assert seen == [[2, 0, 0], [2, 2, 0], [2, 2, 2]]
    assert [*coordinator.publisher.spec("cp-1").restarts] == ["kube-apiserver"]
    worker = coordinator.publisher.spec("w-1")
    assert (worker.cluster.files, worker.restarts) == ((), {})
    assert all(host.fields == {} for host in coordinator.records.hosts())


async def test_changed_password_reaches_workers_and_the_old_one_is_deleted(running: Running) -> None:
    await running.bootstrap()
    coordinator = running.world.coordinator
    for password in (b"SECRET-1", b"SECRET-2"):
        await apply(running, password, registries={"a.example": {"username": "u", "passwordFile": "file"}})
    (name,) = map(secret_name, sources(coordinator.publisher.spec("w-1").cluster))
    assert coordinator.credentials.secret(name, "w-1") == b"SECRET-2"
    assert coordinator.pki.stored_files() == {name}
    await apply(running, b"unused", **view.of_cluster(coordinator) | {"registries": {}})
    assert coordinator.pki.stored_files() == set()


async def test_interrupted_change_is_reverted_by_a_file_that_omits_the_setting(running: Running) -> None:
    await running.bootstrap()
    coordinator = running.world.coordinator
    coordinator.publisher.update_host("w-1", fields={"proxy": {"httpProxy": "http://proxy"}})
    assert plan(running, b"unused") == (("configure", ConfigureArguments(fields={"proxy": None})),)
    await apply(running, b"unused")
    assert coordinator.publisher.spec("w-1").cluster.proxy is None
    assert {*coordinator.publisher.spec("w-1").restarts} == {"containerd", "kubelet"}
    assert coordinator.publisher.spec("cp-1").restarts == {}


async def test_reference_to_an_unknown_file_is_refused(running: Running) -> None:
    await running.bootstrap()
    coordinator = running.world.coordinator
    await apply(running, b"SECRET-1", **AUDIT)
    coordinator.pki.prune_files(set())
    with pytest.raises(InvalidInput):
        stored_files.require(coordinator, coordinator.records.require_cluster().cluster)


async def test_file_of_a_queued_operation_is_kept(running: Running) -> None:
    await running.bootstrap()
    coordinator = running.world.coordinator
    ((_, arguments),) = plan(running, b"SECRET-1", **AUDIT)
    record, replace = coordinator.records.operations()[0], msgspec.structs.replace
    for status, kept in (("queued", 1), ("aborted", 0)):
        state = replace(record.state, id="later", kind="configure", status=status)
        coordinator.records.put_operation(replace(record, state=state, arguments=msgspec.to_builtins(arguments)))
        stored_files.prune(coordinator)
        assert len(coordinator.pki.stored_files()) == kept


def phases(running: Running) -> list[tuple[str, str]]:
    last = running.world.coordinator.records.operations()[-1]
    return [(phase.name, phase.host) for phase in last.state.phases]


def turns(*names: str) -> list[tuple[str, str]]:
    """Return the phases of a change of files that goes to these hosts, one at a time."""
    planned = [("record-health", ""), ("repair-members", "")]
    for name in names:
        planned += [("record-connectivity", name), ("reconfigure", name), ("gate", "")]
    return [*planned, ("record-settings", "")]


async def test_file_that_no_component_uses_passes_the_checks_and_restarts_nothing(running: Running) -> None:
    await running.bootstrap()
    world, spec = running.world, running.world.coordinator.publisher.spec
    before = {host.name: spec(host.name).generation for host in world.hosts}
    await apply(running, b"SECRET-1", files=[MOTD])
    assert phases(running) == turns(*CONTROL_PLANES, "w-1")
    assert {name: spec(name).generation - 1 for name in before} == before
    assert [spec(name).restarts for name in before] == [{}] * 4


async def test_only_hosts_that_get_a_file_take_turns(running: Running) -> None:
    await running.bootstrap()
    await apply(running, b"SECRET-1", **AUDIT)
    await apply(running, b"SECRET-2", **AUDIT)
    assert phases(running) == turns(*CONTROL_PLANES)
    await apply(running, b"SECRET-3", files=[{**MOTD, "components": ["kubelet"]}, {"path": POLICY, "source": "file"}])
    assert phases(running) == turns(*CONTROL_PLANES, "w-1")
