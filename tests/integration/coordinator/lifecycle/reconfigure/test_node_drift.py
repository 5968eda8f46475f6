"""`kfctl apply` puts back the labels and taints that a Node has lost, and asks before that deletes pods."""

import asyncio
import json

import pytest
from kubefort.errors import Refused, Unavailable
from kubefort.kubeadm.node_pools import POOL_LABEL
from kubefort.model import document
from kubefort.model.operations.operation import Difference, Plan
from kubefort.model.settings.cluster import Taint
from kubefort.model.versions import ROLE_KEY
from kubefort_coordinator.core.state.records.documents import PoolLeftovers
from kubefort_coordinator.lifecycle.apply import node_drift, view
from kubefort_coordinator.lifecycle.apply.differences import Changes
from kubefort_coordinator.lifecycle.reconfigure import evictions

from tests.explore import rest
from tests.explore.objects import pod
from tests.support.coordinator.plans import IMPATIENT, request, succeeds

BATCH = {"key": "batch", "effect": "NoExecute"}
OWN = {"key": "own", "effect": "NoSchedule", "value": "1"}
THEIRS = {"key": "theirs", "effect": "NoSchedule"}
STARTUP = {"key": "startup", "effect": "NoExecute", "registrationOnly": True}
POOL = {"name": "batch", "labels": {"tier": "low"}, "taints": [BATCH, STARTUP]}
LABELS = {"tier": "low", "disk": "ssd", POOL_LABEL: "batch"}


def worker(**settings):
    return [{"name": "w1", "role": "worker", **settings}]


def add_pool(cluster):
    apply(cluster, nodePools=[POOL], hosts=worker(pool="batch", labels={"disk": "ssd"}, taints=[OWN]))
    assert plan(cluster).operations == ()


@pytest.fixture
def cluster(simulate):
    """A cluster whose worker w1 is in POOL, and has a label and a taint of its own."""
    return simulate(1, 1, prepare=add_pool)


def start(cluster, settings, *, dry_run, **options):
    arguments = request(settings, gate=IMPATIENT, **options)
    response = cluster.call("StartPlan", kind="apply", arguments=arguments, dry_run=dry_run)
    return document.decode(response.plan, Plan, "the plan")


def plan(cluster, **settings):
    return start(cluster, settings, dry_run=True)


def apply(cluster, confirmed=(), **settings):
    (operation,) = start(cluster, settings, dry_run=False, confirmed=confirmed).operations
    succeeds(cluster.finish(operation.id))


def on_node(cluster, name="w1"):
    node = cluster.node(name)
    return node["metadata"]["labels"], node["spec"]["taints"]


def overwrite(cluster, name="w1", labels=(), taints=()):
    node = cluster.node(name)
    metadata = node["metadata"] | {"labels": dict(labels)}
    cluster.api.put("nodes", node | {"metadata": metadata, "spec": node["spec"] | {"taints": list(taints)}})


def test_any_file_restores_the_node_and_leaves_the_record_and_what_others_set(cluster):
    before = cluster.coordinator.records.require_host("w1")
    overwrite(cluster, labels={"disk": "hdd", "theirs": "1"}, taints=[THEIRS, OWN | {"value": "2"}])

    assert len(plan(cluster).differences) == 5
    changes = Changes()
    assert node_drift.add_repairs(changes, cluster.coordinator) == []
    assert Difference("nodes.w1.labels.disk", "hdd", "ssd") in changes.values
    assert Difference("nodes.w1.taints", None, "batch:NoExecute") in changes.values

    apply(cluster)
    assert on_node(cluster) == (LABELS | {"theirs": "1"}, [THEIRS, OWN, BATCH])
    after = cluster.coordinator.records.require_host("w1")
    assert (after.labels, after.taints) == (before.labels, before.taints)
    assert plan(cluster).operations == ()


def test_a_concurrent_write_stays(cluster):
    def write_first(request):
        if str(request) == "PATCH nodes/w1" and not request.is_dry_run and not on_node(cluster)[1]:
            overwrite(cluster, taints=[THEIRS])

    overwrite(cluster)
    cluster.intercept(write_first)
    apply(cluster)
    assert on_node(cluster)[1] == [THEIRS, BATCH, OWN]


def test_what_the_file_removes_or_changes_is_not_restored(cluster):
    overwrite(cluster)
    cluster.api.add(pod("web", "w1"))
    settings = {"nodePools": [POOL | {"taints": []}], "hosts": worker(labels={"disk": "nvme"}, taints=[])}
    planned = plan(cluster, **settings)
    repairs = [line.partition(":")[0] for line in planned.differences if line.startswith("nodes.")]
    assert repairs == ["nodes.w1.labels.tier", f"nodes.w1.labels.{POOL_LABEL}"]
    apply(cluster, planned.removals, **settings)
    assert on_node(cluster) == (LABELS | {"disk": "nvme"}, [])


def test_an_unfinished_change_of_the_pool_is_no_drift_but_its_taint_is_a_loss(cluster):
    overwrite(cluster)
    cluster.api.add(pod("web", "w1"))
    cluster.coordinator.publisher.update_host("w1", pool_leftovers=PoolLeftovers())
    planned = plan(cluster)
    assert not [line for line in planned.differences if line.startswith("nodes.w1.")]
    assert [loss.kind for loss in planned.operations[0].losses] == ["service"]


def test_the_taint_of_the_control_plane_stays_removed(cluster):
    apply(cluster, hosts=[{"name": "cp1", "role": "control-plane", "labels": {"a": "b"}}])
    overwrite(cluster, "cp1", labels={ROLE_KEY: ""})
    apply(cluster)
    assert on_node(cluster, "cp1") == ({ROLE_KEY: "", "a": "b"}, [])


@pytest.mark.parametrize("fault", ["error", "silence", "no Node"])
def test_nodes_that_cannot_be_read_block_nothing(cluster, fault):
    serve = cluster.simulation._request

    async def without_nodes(tls, url, method, path, *body, **options):
        target = rest.parse(path)
        if (target.resource, target.name) == ("nodes", ""):
            if fault == "error":
                raise Unavailable("connection refused")
            if fault == "silence":
                await asyncio.Event().wait()
            path = f"{target.path}?labelSelector=no-node-has-this"
        return await serve(tls, url, method, path, *body, **options)

    overwrite(cluster)
    cluster.replace("kubefort_coordinator.core.clients.kubernetes.http.request", without_nodes)
    planned = plan(cluster)
    assert (planned.operations, len(planned.unchecked)) == ((), 1)
    apply(cluster, etcdSnapshots={"retention": 50})


@pytest.mark.parametrize("cause", ["drift", "own taint", "taint of the pool"])
@pytest.mark.parametrize("few_hosts", [20, 0])
def test_a_no_execute_taint_needs_consent_that_outlasts_its_pods(cluster, monkeypatch, cause, few_hosts):
    monkeypatch.setattr(evictions, "FEW_HOSTS", few_hosts)
    new = {"key": "new", "effect": "NoExecute"}
    settings = {}
    if cause == "drift":
        overwrite(cluster)
    elif cause == "own taint":
        settings["hosts"] = worker(taints=[new])
    else:
        settings["nodePools"] = [POOL | {"taints": [new]}]
    api = cluster.api
    api.add(pod("tolerant", "w1", tolerations=[{"operator": "Exists"}]))
    api.add(pod("elsewhere", "cp1"))
    assert plan(cluster, **settings).operations[0].losses == ()

    api.add(pod("a-while", "w1", tolerations=[{"operator": "Exists", "tolerationSeconds": 5}]))
    for number in range(30):
        api.add(pod(f"web-{number}\x1b", "w1"))
    planned = plan(cluster, **settings)
    (loss,) = planned.operations[0].losses
    (line,) = [line for line in planned.differences if "default/" in line]
    assert ("default/a-while" in line, line.count("default/"), line.isprintable()) == (True, 10, True)
    with pytest.raises(Refused):
        start(cluster, settings, dry_run=False, confirmed=planned.removals)

    for old in api.all("pods", "default"):
        api.remove("pods", old["metadata"]["name"], "default")
    api.add(pod("later", "w1"))
    assert start(cluster, settings, dry_run=False, confirmed=(*planned.removals, loss.message)).operations


def test_pods_that_cannot_be_read_are_a_loss(cluster):
    overwrite(cluster)
    assert plan(cluster).operations[0].losses == ()
    cluster.intercept(lambda sent: rest.status(503, "ServiceUnavailable") if sent.target.resource == "pods" else None)
    assert [loss.kind for loss in plan(cluster).operations[0].losses] == ["service"]


def test_only_a_kubelet_sets_a_taint_for_registration(cluster):
    coordinator = cluster.coordinator
    cluster.join("w2", token=cluster.call("CreateToken", role="worker", pool="batch").token)
    succeeds(cluster.finish("join"))
    cluster.api.add(pod("web", "cp1"))
    apply(cluster, hosts=[{"name": "cp1", "role": "control-plane", "taints": [STARTUP]}])

    for host in cluster.hosts:
        assert Taint("startup", "NoExecute") in host.spec.node.taints
        assert b"registrationOnly" not in document.encode(host.spec)
        assert "startup" not in json.dumps(cluster.node(host.name))
    assert plan(cluster).operations == ()

    exported = view.as_file(coordinator.records.require_cluster().cluster, coordinator.hosts.members())
    assert document.encode(exported).count(b'"registrationOnly":true') == 2
