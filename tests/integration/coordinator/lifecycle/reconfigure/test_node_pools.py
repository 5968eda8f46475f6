"""Node pools: who may join one, and how `kfctl apply` changes it."""

import json

import pytest
from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm.node_pools import POOL_LABEL
from kubefort.model import document
from kubefort.model.operations.operation import LabelArguments, NodeArguments, NodeChange, ResetArguments
from kubefort.model.settings.cluster import HostEntry, HostFile, NodePool
from kubefort.model.settings.host_files import secret_name, sources
from kubefort_coordinator.lifecycle.apply import view
from kubefort_coordinator.lifecycle.bootstrap import operation as bootstrap
from kubefort_coordinator.lifecycle.reconfigure import node_pools
from kubefort_coordinator.lifecycle.reconfigure.settings import OPERATION_TYPE
from kubefort_coordinator.lifecycle.reset.phases import DeleteHost

from tests.explore.templates import bootstrap_arguments
from tests.support.coordinator import plans
from tests.support.coordinator.plans import IMPATIENT, break_kubelet, succeeds

FIRST = HostEntry("cp1", "control-plane")
HOSTS = ("cp1", "gpu-1", "gpu-2", "disk-1", "plain-1")

LICENSE = {"path": "/etc/gpu/license", "source": "license"}
GPU_TAINT = {"key": "gpu", "effect": "NoSchedule"}
GPU = {"name": "gpu", "labels": {"card": "a"}, "taints": [GPU_TAINT], "kubelet": {"maxPods": 30}, "files": [LICENSE]}
DISK = {"name": "disk", "labels": {"disk": "ssd"}, "files": [{"path": "/etc/disk/key", "content": "INLINE-DISK"}]}


def plan(cluster, settings, license=b"LICENSE-1", **options):
    return plans.plan(cluster, settings, {"license": license}, gate=IMPATIENT, **options)


def apply(cluster, settings, license=b"LICENSE-1", **options):
    succeeds(plans.apply(cluster, settings, {"license": license}, gate=IMPATIENT, **options))


def exported(cluster):
    return json.loads(json.dumps(view.of_cluster(cluster.coordinator)))


def token(cluster, pool="", creator=None, host=""):
    return cluster.call("CreateToken", creator, role="worker", pool=pool, host=host).token


def enrol(cluster, name, pool="", host=""):
    return cluster.join(name, token=token(cluster, pool, host=host))


def join(cluster, name, pool=""):
    host = enrol(cluster, name, pool)
    succeeds(cluster.finish("join"))
    return host


def remove(cluster, name):
    succeeds(cluster.run("reset", ResetArguments(name)))
    cluster.power_off(name, cleanly=True)


def stop_at(cluster, name, settings):
    """Apply settings that fail on one host, so that the operation pauses. A retry would succeed."""
    failing = cluster.host(name)
    before = failing.spec.cluster.kubelet
    break_kubelet(failing, lambda spec: spec.cluster.kubelet != before)
    assert cluster.run(*plan(cluster, settings).operations[0]).status == "paused"
    failing.on_apply = None


def record(cluster, name):
    return cluster.coordinator.records.require_host(name)


def on_node(cluster, name):
    """Return the labels of a Node apart from the kubelet's own, and the keys of its taints."""
    node = cluster.node(name)
    labels = {key: value for key, value in node["metadata"]["labels"].items() if not key.startswith("kubernetes.io/")}
    return labels, [taint["key"] for taint in node["spec"]["taints"]]


def max_pods(cluster, name):
    return cluster.coordinator.publisher.spec(name).cluster.kubelet.get("maxPods")


def worker(name, **settings):
    return {"name": name, "role": "worker", **settings}


def add_pools(cluster):
    apply(cluster, {"nodePools": [GPU, DISK]})
    for name, pool in (("gpu-1", "gpu"), ("gpu-2", "gpu"), ("disk-1", "disk"), ("plain-1", "")):
        join(cluster, name, pool)


@pytest.fixture
def empty(simulate):
    return simulate(1, 0)


@pytest.fixture
def pools(simulate):
    """A cluster with HOSTS, each in the pool that its name starts with."""
    return simulate(1, 0, prepare=add_pools)


def test_host_has_its_pool_in_every_spec_and_the_overview_shows_it(pools):
    assert pools.host("gpu-1").specs
    for spec in pools.host("gpu-1").specs:
        assert (spec.cluster.kubelet["maxPods"], [taint.key for taint in spec.node.taints]) == (30, ["gpu"])
        assert spec.node.registration_labels == {"card": "a", POOL_LABEL: "gpu"}
    assert on_node(pools, "gpu-1") == ({"card": "a", POOL_LABEL: "gpu"}, ["gpu"])

    viewer = pools.add_operator("vera", "viewer")
    heading, *rows = [line.split() for line in pools.kfctl("nodes", config=viewer).stdout.splitlines()]
    assert "POOL" in heading
    in_pools = {row[0]: pool for row in rows for pool in ("gpu", "disk") if pool in row}
    assert in_pools == {"gpu-1": "gpu", "gpu-2": "gpu", "disk-1": "disk"}
    assert b"INLINE-DISK" not in pools.call("GetOverview", viewer).overview


def test_host_gets_no_file_of_another_pool(pools):
    (license_name,) = map(secret_name, sources(pools.host("gpu-1").spec.cluster))
    for host in pools.hosts:
        encoded = document.encode(host.spec)
        assert (b"INLINE-DISK" in encoded) == (host.name == "disk-1")
        assert (b"/etc/gpu" in encoded) == host.name.startswith("gpu")
        if host.name.startswith("gpu"):
            assert pools.call("FetchSecret", host, name=license_name).content == b"LICENSE-1"
        else:
            with pytest.raises(Refused):
                pools.call("FetchSecret", host, name=license_name)


def test_change_of_a_pool_reaches_only_its_hosts(pools):
    before = {name: pools.host(name).spec.generation for name in HOSTS}
    changed = {"nodePools": [{**GPU, "labels": {"vendor": "b"}, "taints": [], "kubelet": {"maxPods": 40}}, DISK]}
    assert "nodePools.gpu.kubelet.maxPods: 30 -> 40" in plan(pools, changed).differences
    apply(pools, changed)
    assert [name for name in HOSTS if pools.host(name).spec.generation != before[name]] == ["gpu-1", "gpu-2"]
    assert (max_pods(pools, "gpu-2"), on_node(pools, "gpu-2")) == (40, ({"vendor": "b", POOL_LABEL: "gpu"}, []))
    assert plan(pools, changed).operations == ()


def test_changed_file_restarts_only_a_kubelet_that_uses_it_and_the_old_one_is_deleted(pools):
    apply(pools, {"nodePools": [GPU, DISK]}, b"LICENSE-2")
    assert record(pools, "gpu-1").restarts == {}
    assert len(pools.coordinator.pki.stored_files()) == 1
    apply(pools, {"nodePools": [{**GPU, "files": [{**LICENSE, "components": ["kubelet"]}]}, DISK]})
    assert list(record(pools, "gpu-1").restarts) == ["kubelet"]


def test_host_overrides_its_pool_which_overrides_the_cluster(pools):
    own = worker("gpu-1", kubelet={"maxPods": 20}, labels={"card": "own"})
    apply(pools, {"kubelet": {"maxPods": 50}, "hosts": [own]})
    assert [max_pods(pools, name) for name in ("gpu-1", "gpu-2", "plain-1")] == [20, 30, 50]
    assert on_node(pools, "gpu-1")[0]["card"] == "own"
    pools.run("label", LabelArguments("gpu-1", NodeChange(labels={"card": None})))
    assert on_node(pools, "gpu-1")[0]["card"] == "a"
    for change in (NodeChange(labels={"card": None}), NodeChange(untaint=("gpu",))):
        with pytest.raises(Refused):
            pools.start("label", LabelArguments("gpu-1", change))


def test_moved_host_loses_what_its_pool_gave_it_and_keeps_its_own(pools):
    apply(pools, {"hosts": [worker("gpu-2", labels={"card": "own"}, taints=[GPU_TAINT])]})
    apply(pools, {"hosts": [worker("gpu-1", pool="disk"), worker("gpu-2", pool="")]})
    assert on_node(pools, "gpu-1") == ({"disk": "ssd", POOL_LABEL: "disk"}, [])
    assert on_node(pools, "gpu-2") == ({"card": "own"}, ["gpu"])
    assert [file.path for file in pools.host("gpu-1").spec.cluster.files] == ["/etc/disk/key"]
    assert (pools.host("gpu-2").spec.cluster.files, max_pods(pools, "gpu-2")) == ((), None)


def test_unknown_pool_and_removal_of_a_pool_in_use_are_refused(pools):
    with pytest.raises(InvalidInput):
        plan(pools, {"hosts": [worker("plain-1", pool="cpu")]})
    with pytest.raises(InvalidInput):
        token(pools, "cpu")
    with pytest.raises(Refused):
        plan(pools, {"nodePools": [GPU]})
    removal = {"nodePools": [GPU], "hosts": [worker("disk-1", pool="")]}
    with pytest.raises(Refused):
        plan(pools, removal, skipped=("disk-1",))
    unused = token(pools, "disk")
    with pytest.raises(Refused):
        plan(pools, removal)
    pools.coordinator.records.delete_token(unused[:6])
    apply(pools, removal)
    assert pools.coordinator.records.require_cluster().cluster.node_pool("disk") is None


def test_view_changes_nothing_and_omissions_follow_the_usual_rules(pools):
    viewed = exported(pools)
    assert "INLINE-DISK" in json.dumps(viewed)
    assert plan(pools, viewed).operations == ()
    assert plan(pools, {"hosts": [worker("gpu-1")]}).operations == ()

    del viewed["nodePools"]
    without_pools = plan(pools, viewed)
    assert (without_pools.operations, [line.partition(":")[0] for line in without_pools.kept]) == ((), ["nodePools"])
    del next(host for host in viewed["hosts"] if host["name"] == "gpu-1")["pool"]
    assert plan(pools, viewed).removals == ("hosts.gpu-1.pool",)
    changed_content = {**DISK, "files": [{"path": "/etc/disk/key", "content": "INLINE-NEW"}]}
    assert "+INLINE-NEW" in "".join(plan(pools, {"nodePools": [GPU, changed_content]}).differences)


def test_skipped_host_keeps_its_pool_and_its_file_until_the_next_apply(pools):
    changed = {"nodePools": [{**GPU, "kubelet": {"maxPods": 40}}, DISK]}
    apply(pools, changed, b"LICENSE-2", skipped=("gpu-2",))
    assert (max_pods(pools, "gpu-1"), max_pods(pools, "gpu-2")) == (40, 30)
    assert len(pools.coordinator.pki.stored_files()) == 2
    apply(pools, {})
    assert (max_pods(pools, "gpu-2"), plan(pools, {}).operations) == (40, ())


def test_failed_host_is_reverted_and_a_host_that_joins_meanwhile_is_included(pools):
    stop_at(pools, "gpu-1", {"nodePools": [{**GPU, "labels": {}, "kubelet": {"maxPods": 40}}, DISK]})
    assert (max_pods(pools, "gpu-1"), on_node(pools, "gpu-1")[0]["card"]) == (30, "a")
    join(pools, "gpu-3", "gpu")
    succeeds(pools.resume("configure"))
    for name in ("gpu-1", "gpu-2", "gpu-3"):
        assert (max_pods(pools, name), on_node(pools, name)[0]) == (40, {POOL_LABEL: "gpu"})


def test_name_in_a_queued_move_selects_no_pool(pools):
    ((kind, queued),) = plan(pools, {"hosts": [worker("plain-1", pool="gpu"), worker("disk-1", pool="gpu")]}).operations
    remove(pools, "plain-1")
    join(pools, "plain-1")
    # The engine replans a queued operation when it starts.
    succeeds(pools.run(kind, OPERATION_TYPE.replanning.replan(queued, pools.coordinator)))
    assert (record(pools, "plain-1").pool_name, record(pools, "disk-1").pool_name) == ("", "gpu")


def test_hosts_keep_their_taints_while_they_trade_them_for_those_of_a_pool(cluster):
    names = ("w1", "w2")
    apply(cluster, {"hosts": [worker(name, labels={"card": "a", "x": ""}, taints=[GPU_TAINT]) for name in names]})
    moved = exported(cluster) | {"nodePools": [GPU], "hosts": [worker(name, pool="gpu") for name in names]}
    stop_at(cluster, "w2", moved)
    assert on_node(cluster, "w2") == ({"card": "a"}, ["gpu"])
    succeeds(cluster.resume())
    for name in names:
        assert on_node(cluster, name) == ({"card": "a", POOL_LABEL: "gpu"}, ["gpu"])
    assert plan(cluster, moved).operations == ()


def test_skipped_host_keeps_the_taint_that_its_new_pool_would_give_it(pools):
    apply(pools, {"hosts": [worker("plain-1", taints=[GPU_TAINT])]})
    apply(pools, {"hosts": [worker("plain-1", pool="gpu", taints=[])]}, skipped=("plain-1",))
    assert on_node(pools, "plain-1") == ({}, ["gpu"])


def test_rollout_resumes_after_it_has_removed_a_label_that_hid_the_pools(pools):
    apply(pools, {"hosts": [worker("gpu-2", labels={"card": "own"})]})
    stop_at(pools, "plain-1", exported(pools) | {"kubelet": {"maxPods": 50}, "hosts": [worker("gpu-2", pool="gpu")]})
    succeeds(pools.resume())
    assert on_node(pools, "gpu-2")[0]["card"] == "a"


def test_node_of_a_host_that_must_rejoin_loses_what_its_pool_no_longer_has(pools):
    # This is the record of a host that has enrolled again with an empty disk.
    pools.coordinator.publisher.update_host("gpu-2", stage="enrolled", joined=False)
    apply(pools, {"nodePools": [{**GPU, "labels": {}, "taints": []}, DISK]})
    assert on_node(pools, "gpu-2") == ({POOL_LABEL: "gpu"}, [])


def test_plan_names_the_hosts_that_get_files_and_the_token_for_a_missing_host(pools):
    changed = {"nodePools": [{**GPU, "labels": {}}, DISK], "hosts": [worker("plain-1", pool="gpu")]}
    ((_, move),) = plan(pools, changed).operations
    warnings = [warning.partition(";")[0] for warning in node_pools.warnings(move, pools.coordinator)]
    assert warnings == ["the files of the pool gpu will go to plain-1"]
    with pytest.raises(InvalidInput, match="token create --pool gpu"):
        plan(pools, {"hosts": [worker("gpu-9", pool="gpu")]})


def test_host_that_has_only_enrolled_gets_the_new_settings(empty):
    apply(empty, {"nodePools": [GPU]})
    empty.join("gpu-1", token=token(empty, "gpu"), is_silent=True)
    empty.abort("join")
    assert (record(empty, "gpu-1").stage, max_pods(empty, "gpu-1")) == ("enrolled", 30)
    apply(empty, {"nodePools": [{**GPU, "kubelet": {"maxPods": 40}}]})
    assert max_pods(empty, "gpu-1") == 40


def test_name_in_the_bootstrap_selects_no_pool(simulate):
    cluster, secret = simulate(0, 0), NodePool("gpu", files=(HostFile("/etc/gpu/license", content="x"),))
    entries = (FIRST, HostEntry("gpu-1", "worker", pool="gpu"), HostEntry("plain-1", "worker"))
    cluster.start("bootstrap", bootstrap_arguments(entries, node_pools=(secret, NodePool("disk"))))
    for name, pool in (("gpu-1", ""), ("gpu-1", "disk"), ("plain-1", "gpu")):
        valid = token(cluster, pool)
        with pytest.raises(Refused):
            cluster.join(name, token=valid)
    enrol(cluster, "gpu-1", "gpu")
    assert record(cluster, "gpu-1").pool == secret

    # Nor does a name that the operator lists only after a host has taken it.
    enrol(cluster, "gpu-2")
    without_pool, in_pool = (
        bootstrap_arguments((*entries, HostEntry("gpu-2", "worker", **pool)), node_pools=(secret,))
        for pool in ({}, {"pool": "gpu"})
    )
    bootstrap.check(without_pool, cluster.coordinator)
    with pytest.raises(Refused):
        bootstrap.check(in_pool, cluster.coordinator)


def test_name_of_a_removed_host_selects_no_pool_and_a_readmitted_host_keeps_its_own(pools):
    remove(pools, "gpu-1")
    enrol(pools, "gpu-1", host="gpu-1")
    assert (record(pools, "gpu-1").pool, record(pools, "gpu-1").node_labels) == (None, {})

    pools.power_off("gpu-2", cleanly=True)
    address, of_another_pool = pools.host("gpu-2").address, token(pools, "disk", host="gpu-2")
    with pytest.raises(Refused, match="pool"):
        pools.join("gpu-2", token=of_another_pool, address=address)
    pools.join("gpu-2", token=token(pools, host="gpu-2"), address=address)
    assert record(pools, "gpu-2").pool_name == "gpu"


def test_name_of_a_removed_host_is_reserved_for_its_pool(pools):
    listed = {"hosts": [worker("gpu-1", pool="gpu")]}
    remove(pools, "gpu-1")
    apply(pools, {"hosts": [worker("plain-1", pool="disk")]})  # another file may still list gpu-1
    for valid in (token(pools), token(pools, "disk")):
        with pytest.raises(Refused):
            pools.join("gpu-1", token=valid)
    with pytest.raises(InvalidInput):
        plan(pools, listed)
    join(pools, "gpu-1", "gpu")
    assert plan(pools, listed).operations == ()


def test_names_of_a_replaced_host_and_of_its_successor_are_reserved(pools):
    pools.power_off("gpu-1", cleanly=True)
    pools.api.remove("nodes", "gpu-1")
    pools.do(DeleteHost("gpu-1", successor="gpu-3").run(pools.coordinator))
    without_pool = token(pools)
    for name in ("gpu-1", "gpu-3"):
        with pytest.raises(Refused, match="pool"):
            pools.join(name, token=without_pool)
    enrol(pools, "gpu-3", "gpu", host="gpu-3")
    assert record(pools, "gpu-3").pool_name == "gpu"


def test_name_from_the_bootstrap_is_reserved_until_its_host_or_its_pool_is_taken_out(pools):
    entries = [HostEntry(name, "worker", pool="gpu") for name in ("gpu-1", "gpu-9")]
    pools.coordinator.publisher.update_cluster(expected=(FIRST, *entries, HostEntry("old", "worker", pool="old")))
    with pytest.raises(Refused, match="pool"):
        enrol(pools, "gpu-9")
    apply(pools, {"hosts": [worker("gpu-1", pool="")]})
    remove(pools, "gpu-1")
    for name in ("gpu-1", "old"):
        join(pools, name)


def test_paused_worker_blocks_only_a_change_that_reaches_it(pools):
    pools.coordinator.publisher.update_host("disk-1", paused_until=pools.now + 3600)
    changed = {"nodePools": [{**GPU, "kubelet": {"maxPods": 40}}, DISK]}
    for settings in (
        {**changed, "kubelet": {"maxPods": 50}},
        {"nodePools": [GPU, {**DISK, "labels": {}}]},
        {"hosts": [worker("disk-1", pool="gpu")]},
    ):
        with pytest.raises(Refused):
            plan(pools, settings)
    apply(pools, changed)
    assert max_pods(pools, "gpu-1") == 40


def test_pool_with_files_needs_an_admins_token(empty):
    operator = empty.add_operator("otto", "operator")
    privileged = [
        GPU,
        {"name": "trusted", "labels": {"node-restriction.kubernetes.io/vault": ""}},
        {"name": "names-file", "kubelet": {"resolvConf": "/etc/private/resolv.conf"}},
        {"name": "header", "kubelet": {"staticPodURLHeader": {"Authorization": ["Bearer abc"]}}},
    ]
    files = [{"path": "/etc/private/resolv.conf", "content": ""}]
    apply(empty, {"files": files, "nodePools": [*privileged, {"name": "disk"}]})
    for pool in privileged:
        with pytest.raises(Refused):
            token(empty, pool["name"], operator)
    empty.join("disk-1", token=token(empty, "disk", operator))
    assert record(empty, "disk-1").pool_name == "disk"


def test_operators_token_ends_when_its_pool_starts_to_get_files(empty):
    apply(empty, {"nodePools": [{"name": "disk"}]})
    join(empty, "disk-1", "disk")
    early_token = token(empty, "disk", empty.add_operator("otto", "operator"))
    empty.stop_agent("disk-1")  # this holds up the rollout
    empty.start(*plan(empty, {"nodePools": [DISK]}).operations[0])
    with pytest.raises(Refused):
        empty.join("disk-2", token=early_token)
    empty.start_agent("disk-1")
    succeeds(empty.finish("configure"))
    with pytest.raises(Refused):
        empty.join("disk-3", token=early_token)


def test_operator_cannot_move_a_host_or_set_the_label_of_a_pool(pools):
    apply(pools, {"nodePools": [GPU, {**DISK, "labels": {"node-restriction.kubernetes.io/vault": ""}}]})
    ((_, move),) = plan(pools, {"hosts": [worker("plain-1", pool="gpu")]}).operations
    operator = pools.add_operator("otto", "operator")
    for kind, arguments, error in (
        ("configure", move, Refused),
        ("label", LabelArguments("plain-1", NodeChange(labels={POOL_LABEL: "gpu"})), InvalidInput),
        ("cordon", NodeArguments("disk-1"), Refused),
    ):
        with pytest.raises(error):
            pools.call("StartOperation", operator, kind=kind, arguments=arguments)
    pools.call("StartOperation", operator, kind="cordon", arguments=NodeArguments("plain-1"))
    with pytest.raises(InvalidInput):
        pools.call("CreateToken", operator, role="worker", labels={POOL_LABEL: "gpu"})
