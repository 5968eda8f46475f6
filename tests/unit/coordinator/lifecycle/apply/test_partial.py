"""A file without `complete: true` changes only what it mentions, and every removal is in the plan."""

import json
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from kubefort.errors import InvalidInput, Refused
from kubefort.model.operations.operation import ConfigureArguments, ConvertArguments
from kubefort.model.settings.cluster import SETTINGS, Cluster
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.planner import Steps
from kubefort_coordinator.lifecycle.apply import view

from tests.support.coordinator.settings import KEYS, NEEDS, SAMPLES, create, outcome, plan

pytestmark = pytest.mark.usefixtures("unchecked")

HEADER = {"apiVersion": "kubefort.dev/v1", "kind": "Cluster"}
KeyPath = tuple[str, ...]
ENCRYPTION = {
    "components": {
        "kube-apiserver": {
            "extraArgs": {"encryption-provider-config": "/keys/config.yaml"},
            "extraVolumes": [{"name": "keys", "hostPath": "/etc/keys", "mountPath": "/keys"}],
        }
    },
    "files": [{"path": "/etc/keys/config.yaml", "source": "password"}],
}


def applied(coordinator: Coordinator, **written: Any) -> tuple[Cluster, Steps]:
    steps = plan(coordinator, HEADER | written)
    return outcome(coordinator, steps, coordinator.records.require_cluster().cluster), steps


def test_a_new_interval_keeps_the_backups(coordinator: Coordinator) -> None:
    before = create(coordinator, etcdSnapshots=SAMPLES["etcdSnapshots"]).etcd_snapshots
    after, steps = applied(coordinator, etcdSnapshots={"intervalHours": 1})
    assert (after.etcd_snapshots, steps.removals) == (msgspec.structs.replace(before, interval_hours=1), ())
    assert [(change.path, change.old, change.new) for change in steps.changes] == [
        ("etcdSnapshots.intervalHours", 0, 1)
    ]


def test_the_export_of_a_cluster_that_uploads_without_recipients_changes_nothing(coordinator: Coordinator) -> None:
    create(coordinator, etcdSnapshots=SAMPLES["etcdSnapshots"])
    cluster = coordinator.records.require_cluster().cluster
    snapshots = msgspec.structs.replace(cluster.etcd_snapshots, recipients=())
    coordinator.publisher.update_cluster(cluster=msgspec.structs.replace(cluster, etcd_snapshots=snapshots))
    steps = plan(coordinator, view.of_cluster(coordinator))
    assert (steps.operations, steps.differences) == ((), ())


def test_backups_end_only_if_the_file_names_them_and_after_a_consent(coordinator: Coordinator) -> None:
    before = create(coordinator, etcdSnapshots=SAMPLES["etcdSnapshots"]).etcd_snapshots
    export = view.of_cluster(coordinator)
    del export["etcdSnapshots"]
    after = outcome(coordinator, plan(coordinator, export), Cluster("")).etcd_snapshots
    assert (after.s3, after.recipients) == (before.s3, before.recipients)

    cluster, steps = applied(coordinator, etcdSnapshots={"s3": None, "recipients": []})
    assert (cluster.etcd_snapshots.s3, cluster.etcd_snapshots.recipients) == (None, ())
    assert steps.unconfirmed == (
        "etcdSnapshots.s3, with the stored content that its references stand for",
        "etcdSnapshots.recipients (1 of 1)",
    )


def test_a_new_flag_keeps_the_encryption_and_so_does_a_list_that_lacks_its_file(coordinator: Coordinator) -> None:
    before = create(coordinator, **ENCRYPTION)
    after, steps = applied(coordinator, components={"kube-apiserver": {"extraArgs": {"audit-log-maxage": "30"}}})
    assert after.component("kube-apiserver").extra_args.keys() == {"encryption-provider-config", "audit-log-maxage"}
    assert steps.removals == ()

    after, steps = applied(coordinator, files=[], components={"kube-apiserver": {"extraVolumes": []}})
    assert (after.files, after.components, len(steps.kept)) == (before.files, before.components, 2)

    after, steps = applied(
        coordinator, components={"kube-apiserver": {"extraArgs": {"encryption-provider-config": None}}}
    )
    assert steps.unconfirmed == ("components.kube-apiserver.extraArgs.encryption-provider-config",)


def test_an_object_needs_none_of_the_fields_that_the_cluster_has(coordinator: Coordinator) -> None:
    before = create(coordinator, bgp=SAMPLES["bgp"], etcdSnapshots=SAMPLES["etcdSnapshots"])
    after, _ = applied(coordinator, bgp={"bfd": {"multiplier": 9}}, etcdSnapshots={"s3": {"prefix": "b/"}})
    assert before.bgp
    assert after.bgp
    assert after.etcd_snapshots.s3
    assert (after.bgp.peers, after.bgp.bfd.interval_ms, after.bgp.bfd.multiplier) == (before.bgp.peers, 70, 9)
    assert (after.etcd_snapshots.s3.bucket, after.etcd_snapshots.s3.prefix) == ("backups", "b/")


def test_a_host_keeps_what_its_entry_omits(coordinator: Coordinator) -> None:
    create(coordinator)
    entry = {"name": "w1", "labels": {"new": "1"}, "kubelet": {"podPidsLimit": 99}, "bmc": {"username": "you"}}
    _, steps = applied(coordinator, hosts=[entry])
    assert [change.path for change in steps.changes] == [
        "hosts.w1.bmc.username",
        "hosts.w1.labels.new",
        "hosts.w1.kubelet.podPidsLimit",
    ]
    assert steps.removals == ()
    assert applied(coordinator, hosts=[{"name": "w1", "taints": []}])[1].unconfirmed == (
        "hosts.w1.taints.dedicated:NoSchedule",
    )


def test_a_host_keeps_its_own_run_mode(coordinator: Coordinator) -> None:
    create(coordinator)
    _, steps = applied(coordinator, components={"kube-scheduler": {"runMode": "systemd"}})
    assert not any(isinstance(step, ConvertArguments) for _, step in steps.operations)
    assert [step for _, step in steps.operations] == [ConfigureArguments(run_modes={"kube-scheduler": "systemd"})]


def test_the_export_has_only_what_was_chosen_and_keeps_content(coordinator: Coordinator) -> None:
    files = [{"path": "/etc/a", "content": "one\ntwo\n"}]
    create(coordinator, files=files, etcdSnapshots={"intervalHours": 1})
    export = view.of_cluster(coordinator)
    assert export.keys() - HEADER.keys() == {"complete", "kubernetesVersion", "etcdSnapshots", "files", "hosts"}
    assert json.loads(json.dumps((export["etcdSnapshots"], export["files"]))) == [{"intervalHours": 1}, files]

    _, steps = applied(coordinator, files=[{"path": "/etc/a", "content": "one\nthree\n"}])
    assert [line.strip() for line in steps.differences[0].splitlines()[-2:]] == ["-two", "+three"]
    _, steps = applied(coordinator, files=[{"path": "/etc/a", "content": "password: hunter2\n"}])
    assert "hunter2" not in repr((steps.differences, steps.changes))


# The generated settings: any subset of these maps and objects, at any depth.

OTHER_VALUES: dict[str, Any] = {
    "failover": {"moveAfterSeconds": 9, "resetAfterSeconds": 90},
    "components": {
        "kube-apiserver": {
            "extraArgs": {"v": "4", "audit-log-maxage": None},
            "extraEnvs": {"B": "b"},
            "extraVolumes": [],
        },
        "kube-scheduler": {"extraArgs": {"v": "3"}, "patch": {"metadata": {"labels": {"a": "b"}}}},
    },
    "etcdSnapshots": {
        "intervalHours": 1,
        "retention": 5,
        "s3": {"prefix": "b/", "region": ""},
        "recipients": ["age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p"],
    },
    "rebootSchedule": {"windows": ["Sun 02:00-05:00"], "update": False, "ignoreGates": [], "minHealthySeconds": 9},
    "files": [{"path": "/etc/c", "content": "new"}],
    "registries": {"docker.io": {"mirrors": [], "plainHttp": False}, "quay.io": {"insecureSkipVerify": True}},
    "proxy": {"httpProxy": "", "noProxy": [".example.com"]},
    "kubelet": {"maxPods": None, "evictionHard": {"memory.available": "1Gi"}, "staticPodURLHeader": {"X-B": ["b"]}},
    "kubeProxy": {"conntrack": {"maxPerCore": 0}},
    "nodePools": [{"name": "gpu", "labels": {"a": "b"}}],
    "fencing": {"maxMissing": 3},
    "bgp": {"bfd": {"multiplier": 9}, "communities": [], "acceptRoutes": False},
    "sysctls": {"vm.swappiness": "10"},
    "kernelModules": ["dm_crypt"],
}
NULLABLE = ("proxy", "bgp")


def parts_of(value: Any) -> st.SearchStrategy[Any]:
    if not isinstance(value, dict):
        return st.just(value)
    return st.fixed_dictionaries({}, optional={key: parts_of(item) for key, item in value.items()})


def leaves(value: Any, path: KeyPath = ()) -> Iterator[tuple[KeyPath, Any]]:
    """Yield all values that are no object or map, including those at their defaults. A list is one value."""
    if isinstance(value, msgspec.Struct):
        value = {field.encode_name: getattr(value, field.name) for field in msgspec.structs.fields(value)}
    if isinstance(value, dict):
        for key, item in value.items():
            yield from leaves(item, (*path, key))
    else:
        yield path, json.loads(msgspec.json.encode(value))


def is_within(path: KeyPath, others: list[KeyPath]) -> bool:
    return any(path[: len(other)] == other for other in others)


def has_lost_something(old: Any, new: Any) -> bool:
    if isinstance(old, list) and isinstance(new, list):
        return any(item not in new for item in old)
    return old not in (None, "", [], False, 0) and new in (None, "")


@settings(max_examples=120, derandomize=True, deadline=None, suppress_health_check=list(HealthCheck))
@given(
    chosen=st.sets(st.sampled_from(sorted(OTHER_VALUES)), min_size=4),
    written=parts_of(OTHER_VALUES),
    nulls=st.sets(st.sampled_from(NULLABLE), max_size=1),
)
def test_only_what_a_file_mentions_changes_and_every_removal_is_listed(
    coordinator: Coordinator, chosen: set[str], written: dict[str, Any], nulls: set[str]
) -> None:
    create(coordinator, **{key: SAMPLES[key] for key in sorted(chosen)})
    export = plan(coordinator, view.of_cluster(coordinator))
    assert (export.operations, export.differences, export.removals) == ((), (), ())

    # An object that the cluster lacks must be whole.
    written = {key: value for key, value in written.items() if key in chosen or key not in (*NULLABLE, "etcdSnapshots")}
    written |= dict.fromkeys(nulls)
    before = dict(leaves(coordinator.records.require_cluster().cluster))
    cluster, steps = applied(coordinator, **written)
    after = dict(leaves(cluster))

    mentioned = [path for path, _ in leaves(written)]
    removed = [line.split(", with")[0].split(" (")[0] for line in steps.unconfirmed]
    for path, old in before.items():
        if not is_within(path, mentioned):
            assert after[path] == old, path
        elif has_lost_something(old, after.get(path)):
            name = ".".join(path)
            assert any(f"{name}.".startswith(f"{line}.") or line.startswith(f"{name}.") for line in removed), path
    assert steps.unconfirmed == steps.removals


@pytest.mark.parametrize("key", [key for name, key in KEYS.items() if SETTINGS[name].change != "never"])
def test_an_empty_object_changes_nothing(coordinator: Coordinator, key: str) -> None:
    create(coordinator, **{key: SAMPLES[key]}, **NEEDS.get(key, {}))
    if isinstance(SAMPLES[key], dict):
        assert applied(coordinator, **{key: {}})[1].differences == ()
    else:
        with pytest.raises((InvalidInput, Refused)):
            applied(coordinator, **{key: {}})
