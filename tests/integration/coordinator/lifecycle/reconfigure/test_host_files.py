"""Rolling out `files`, `registries` and `proxy`."""

import msgspec
import pytest
from kubefort.errors import InvalidInput
from kubefort.model import document
from kubefort.model.operations.operation import ConfigureArguments
from kubefort.model.settings.host_files import secret_name, sources
from kubefort_coordinator.lifecycle.apply import view
from kubefort_coordinator.lifecycle.hosts import stored_files
from msgspec.structs import replace

from tests.support.coordinator.plans import QUICK_GATE, at_each_restart, plan, succeeds

CONTROL_PLANES = ("cp1", "cp2", "cp3")
POLICY = "/etc/kubernetes/audit.yaml"
MOTD = {"path": "/etc/motd", "source": "file", "allHosts": True}
AUDIT = {
    "files": [{"path": POLICY, "source": "file"}],
    "components": {"kube-apiserver": {"extraArgs": {"audit-policy-file": POLICY}}},
}


def apply(cluster, settings, content=None):
    """Apply settings that name "file", and return the name and the host of each phase."""
    files = {"file": content} if content else {}
    steps = plan(cluster, settings, files)
    assert b"SECRET" not in document.encode((steps.operations, steps.differences))
    ((kind, arguments),) = steps.operations
    ended = succeeds(cluster.run(kind, arguments))
    assert plan(cluster, settings, files).operations == ()
    return [(phase.name, phase.host) for phase in ended.phases]


def turns(*names):
    """Return the phases of a change of files that goes to these hosts, one at a time."""
    planned = [("record-health", ""), ("repair-members", "")]
    for name in names:
        planned += [("record-connectivity", name), ("reconfigure", name), ("gate", "")]
    return [*planned, ("record-settings", "")]


def test_file_and_flag_arrive_together_on_one_control_plane_at_a_time(simulate):
    cluster = simulate(3, 1, vip=None)

    def files_and_flags(_):
        settings = [cluster.coordinator.publisher.spec(name).cluster for name in CONTROL_PLANES]
        return [len(own.files) + len(own.component("kube-apiserver").extra_args) for own in settings]

    seen = at_each_restart(cluster, files_and_flags)
    apply(cluster, AUDIT, b"SECRET-1")
    assert seen == [[2, 0, 0], [2, 2, 0], [2, 2, 2]]
    assert list(cluster.host("cp1").applied.restarts) == ["kube-apiserver"]
    worker = cluster.host("w1").applied
    assert (worker.cluster.files, worker.restarts) == ((), {})
    assert all(host.fields == {} for host in cluster.coordinator.records.hosts())


def test_changed_password_reaches_workers_and_the_old_one_is_deleted(cluster):
    coordinator, worker = cluster.coordinator, cluster.host("w1")
    for password in (b"SECRET-1", b"SECRET-2"):
        apply(cluster, {"registries": {"a.example": {"username": "u", "passwordFile": "file"}}}, password)
    (name,) = map(secret_name, sources(worker.applied.cluster))
    assert coordinator.credentials.secret(name, "w1") == b"SECRET-2"
    assert coordinator.pki.stored_files() == {name}
    apply(cluster, view.of_cluster(coordinator) | {"registries": {}})
    assert coordinator.pki.stored_files() == set()


def test_interrupted_change_is_reverted_by_a_file_that_omits_the_setting(cluster):
    cluster.coordinator.publisher.update_host("w1", fields={"proxy": {"httpProxy": "http://proxy"}})
    assert plan(cluster, {}).operations == (("configure", ConfigureArguments(fields={"proxy": None}, gate=QUICK_GATE)),)
    apply(cluster, {})
    assert cluster.host("w1").applied.cluster.proxy is None
    assert set(cluster.host("w1").applied.restarts) == {"containerd", "kubelet"}
    assert cluster.host("cp1").applied.restarts == {}


def test_reference_to_an_unknown_file_is_refused(cluster):
    coordinator = cluster.coordinator
    apply(cluster, AUDIT, b"SECRET-1")
    stored_files.require(coordinator, coordinator.records.require_cluster().cluster)
    coordinator.pki.prune_files(set())
    with pytest.raises(InvalidInput):
        stored_files.require(coordinator, coordinator.records.require_cluster().cluster)


def test_file_of_a_queued_operation_is_kept(cluster):
    coordinator = cluster.coordinator
    ((_, arguments),) = plan(cluster, AUDIT, {"file": b"SECRET-1"}).operations
    record = coordinator.records.operations()[0]
    for status, kept in (("queued", 1), ("aborted", 0)):
        state = replace(record.state, id="later", kind="configure", status=status)
        coordinator.records.put_operation(replace(record, state=state, arguments=msgspec.to_builtins(arguments)))
        stored_files.prune(coordinator)
        assert len(coordinator.pki.stored_files()) == kept


def test_file_that_no_component_uses_passes_the_checks_and_restarts_nothing(simulate):
    cluster = simulate(3, 1, vip=None)
    before = [host.applied.generation for host in cluster.hosts]
    assert apply(cluster, {"files": [MOTD]}, b"SECRET-1") == turns(*CONTROL_PLANES, "w1")
    assert [host.applied.generation - 1 for host in cluster.hosts] == before
    assert [host.applied.restarts for host in cluster.hosts] == [{}] * 4


def test_only_hosts_that_get_a_file_take_turns(simulate):
    cluster = simulate(3, 1, vip=None)
    apply(cluster, AUDIT, b"SECRET-1")
    assert apply(cluster, AUDIT, b"SECRET-2") == turns(*CONTROL_PLANES)
    files = [{**MOTD, "components": ["kubelet"]}, {"path": POLICY, "source": "file"}]
    assert apply(cluster, {"files": files}, b"SECRET-3") == turns(*CONTROL_PLANES, "w1")
