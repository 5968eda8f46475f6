"""`kfctl config view` prints the chosen settings and no secret, and applying its output changes nothing.

The output is complete: what it omits returns to its default, or the plan says why not.
"""

import gzip
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import ANY

import msgspec
import pytest
from kfctl.actions.settings.validate import validate
from kubefort.config import addon_files, fields, kubectl_yaml, loader
from kubefort.errors import InvalidInput, Refused
from kubefort.model.operations.operation import (
    ApplyArguments,
    ConfigureArguments,
    ConvertArguments,
    NodeChange,
    PowerSettingsArguments,
    UpgradeArguments,
)
from kubefort.model.settings import host_files
from kubefort.model.settings.cluster import SETTINGS, ComponentSettings, HostKubelet
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.planner import Steps, start
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.lifecycle.apply import planner, version, view
from kubefort_coordinator.lifecycle.hosts import stored_files
from kubefort_coordinator.registry import with_features

from tests.support.coordinator.kinds import OPERATION_TYPES
from tests.support.coordinator.settings import (
    HOSTS,
    KEY,
    KEYS,
    NAMES,
    NEEDS,
    SAMPLES,
    SECRET,
    create,
    outcome,
    plan,
    stored_hosts,
)


def test_every_nested_field_has_a_sample() -> None:
    def changed(value: object) -> Iterator[tuple[type, str]]:
        if isinstance(value, msgspec.Struct):
            yield from ((type(value), key) for key in msgspec.to_builtins(value))  # it omits the defaults
            value = msgspec.structs.astuple(value)
        for each in value.values() if isinstance(value, dict) else value if isinstance(value, tuple) else ():
            yield from changed(each)

    data = {"apiVersion": "kubefort.dev/v1", "kind": "Cluster", "complete": True, **SAMPLES}
    data["hosts"] = [*HOSTS, {"name": "w2", "role": "worker", "pool": "gpu"}]
    kinds = [each.cls for _, each in fields.objects(msgspec.inspect.type_info(loader.ClusterFile))]
    declared = {(kind, each.encode_name) for kind in kinds for each in msgspec.structs.fields(kind)}
    assert declared - {*changed(msgspec.convert(data, loader.ClusterFile))} == set(), "add these to SAMPLES or HOSTS"


@pytest.mark.parametrize("name", SETTINGS)
async def test_the_view_has_the_setting_and_changes_nothing(
    coordinator: Coordinator, tmp_path: Path, name: str
) -> None:
    key = KEYS[name]
    assert key in SAMPLES, f"add a value of {key} to SAMPLES"
    cluster = create(coordinator, **{key: SAMPLES[key]}, **NEEDS.get(key, {}))
    assert getattr(cluster, name) != getattr(loader.ClusterFile(api_version="kubefort.dev/v1", kind="Cluster"), name)

    data, path = view.of_cluster(coordinator), tmp_path / "view.yaml"
    path.write_text(kubectl_yaml.dump(data))
    assert SECRET not in path.read_text()
    await validate(path, None)
    file = view.with_secrets(loader.load(path)[0], coordinator)
    assert (file.cluster(), file.hosts) == (cluster, stored_hosts(coordinator))
    steps = plan(coordinator, data)
    assert (steps.operations, steps.differences) == ((), ())


async def test_the_view_leaves_out_what_an_upgrade_dropped(coordinator: Coordinator, tmp_path: Path) -> None:
    gates: dict[str, object] = {"featureGates": {"CSIMigration": True}}
    flags = ComponentSettings(extra_args={"insecure-port": "0", "v": "2"})
    create(coordinator)
    cluster = coordinator.records.require_cluster().cluster
    cluster = msgspec.structs.replace(cluster, kubelet=gates, components={"kube-apiserver": flags})
    coordinator.publisher.update_cluster(cluster=cluster)
    coordinator.publisher.update_host(HOSTS[0]["name"], kubelet=HostKubelet(gates))

    data, path = view.of_cluster(coordinator), tmp_path / "view.yaml"
    path.write_text(kubectl_yaml.dump(data))
    await validate(path, None)
    assert plan(coordinator, data).operations == ()
    ((_, step),) = plan(coordinator, data | {"profiling": not cluster.profiling}).operations
    assert isinstance(step, ConfigureArguments)
    assert step.components["kube-apiserver"].extra_args == {"v": "2"}
    assert [kind for kind, _ in plan(coordinator, data | {"vip": {"address": "10.0.0.9"}}).operations] == [
        "load-balancer"
    ]


def test_ordinary_values_are_shown_next_to_references(coordinator: Coordinator) -> None:
    create(coordinator, components=SAMPLES["components"])
    shown = view.of_cluster(coordinator)["components"]["kube-apiserver"]["extraArgs"]
    assert [name for name, value in shown.items() if host_files.is_stored(str(value))] == ["oidc-issuer-url"]


def test_an_edited_view_keeps_its_secrets_and_the_plan_hides_them(coordinator: Coordinator) -> None:
    url = f"https://me:{SECRET}@login.example.org"
    flags = {"oidc-issuer-url": url, "oidc-client-id": "kubernetes"}
    create(coordinator, components={"kube-apiserver": {"extraArgs": flags, "extraEnvs": {"OLD": SECRET}}})
    data = view.of_cluster(coordinator)
    settings = data["components"]["kube-apiserver"]
    settings["extraArgs"]["v"], settings["extraEnvs"] = "4", {"NEW": settings["extraEnvs"]["OLD"]}
    steps = plan(coordinator, data)
    ((_, step),) = steps.operations
    assert isinstance(step, ConfigureArguments)
    changed = step.components["kube-apiserver"]
    assert (changed.extra_args, changed.extra_envs) == ({**flags, "v": "4"}, {"NEW": SECRET})
    assert len(steps.differences) == 3
    assert SECRET not in "".join(steps.differences)


@pytest.mark.parametrize("key", ["components", "files", "registries", "proxy", "kubelet", "addons"])
def test_the_references_of_another_cluster_are_refused(coordinator: Coordinator, tmp_path: Path, key: str) -> None:
    (tmp_path / "other").mkdir()
    other = with_features(Coordinator(tmp_path / "other"))
    other.pki.ensure_cluster_keys("ECDSA-P256")
    create(other, **{key: SAMPLES[key]})
    foreign = {"apiVersion": "kubefort.dev/v1", "kind": "Cluster", key: view.of_cluster(other)[key]}
    other.close()
    create(coordinator, **{key: SAMPLES[key]})
    with pytest.raises(InvalidInput, match=f"^{key}.*: unknown reference stored:"):
        plan(coordinator, foreign)
    with pytest.raises(InvalidInput, match="stored:"):  # as `kfctl init` does
        stored_files.require(coordinator, loader.parse(json.dumps(foreign).encode(), "f")[0].cluster("v1.36.2"))


COMPLETE = {"apiVersion": "kubefort.dev/v1", "kind": "Cluster", "complete": True}
KEPT = {
    *(KEYS[name] for name, setting in SETTINGS.items() if setting.change == "never"),
    *("kubernetesVersion", "trustedKeys", "files", "addons", "nodePools"),
}


def paths(lines: tuple[str, ...]) -> list[str]:
    return [re.split(r": |, | ", each)[0] for each in lines]


def configured(steps: Steps) -> ConfigureArguments:
    (found,) = (step for _, step in steps.operations if isinstance(step, ConfigureArguments))
    return found


@pytest.mark.parametrize("key", KEYS.values())
@pytest.mark.usefixtures("unchecked")
def test_an_omitted_setting_is_either_a_listed_removal_or_listed_as_kept(coordinator: Coordinator, key: str) -> None:
    create(coordinator, **{key: SAMPLES[key]}, **NEEDS.get(key, {}))
    data = view.of_cluster(coordinator)
    assert (plan(coordinator, data).removals, plan(coordinator, data).kept) == ((), ())
    del data[key]
    assert plan(coordinator, data | {"complete": False}) == Steps((), warnings=ANY, unknown=ANY, unchecked=ANY)
    steps = plan(coordinator, data)
    if key in KEPT:
        assert (steps.operations, steps.removals, paths(steps.kept)) == ((), (), [key])
    else:
        assert steps.operations
        assert {each.split(".")[0] for each in paths(steps.removals)} == {key}
        assert steps.unconfirmed == steps.removals
    assert SECRET not in repr((steps.removals, steps.kept, steps.differences))


@pytest.mark.usefixtures("unchecked")
def test_reverting_a_commit_reverts_its_settings(coordinator: Coordinator) -> None:
    cluster = create(coordinator)
    for name in ("cp1", "w1"):
        coordinator.publisher.update_host(name, labels={}, taints=(), run_modes={}, kubelet=HostKubelet(), bmc=None)
    committed = view.of_cluster(coordinator)
    flags: dict[str, Any] = {"oidc-issuer-url": "https://login.example.org", "oidc-client-id": "kubernetes"}
    components = {"kube-apiserver": ComponentSettings(extra_args=flags, extra_envs={"A": SECRET})}
    components["etcd"] = ComponentSettings("systemd")
    recorded = coordinator.records.require_cluster().cluster
    coordinator.publisher.update_cluster(cluster=msgspec.structs.replace(recorded, components=components))
    w1 = stored_hosts(coordinator)[1]
    coordinator.publisher.update_host(
        "w1", labels={"a": "b"}, taints=w1.taints, run_modes=w1.run_modes, kubelet=HostKubelet(w1.kubelet), bmc=w1.bmc
    )

    steps = plan(coordinator, committed)
    assert configured(steps).components == {"kube-apiserver": cluster.component("kube-apiserver")}
    assert configured(steps).nodes == {"w1": NodeChange({"a": None}, (), ("dedicated:NoSchedule",))}
    assert configured(steps).kubelets == {"w1": HostKubelet()}
    assert [step for _, step in steps.operations[:-1]] == [
        PowerSettingsArguments({"w1": None}),
        ConvertArguments(("etcd",), "static-pod", hosts=("cp1",), cluster_wide=True),
        ConvertArguments(("kube-proxy",), "static-pod", hosts=("w1",)),
    ]
    own = ("labels.a", "taints.dedicated:NoSchedule", "runModes.kube-proxy", "kubelet.maxPods", "bmc")
    assert paths(steps.removals) == [
        "components.etcd.runMode",
        *(f"components.kube-apiserver.extraArgs.{each}" for each in sorted(flags)),
        "components.kube-apiserver.extraEnvs.A",
        *(f"hosts.w1.{each}" for each in own),
    ]
    with_secret = [each for each, line in zip(paths(steps.removals), steps.removals, strict=True) if each != line]
    assert with_secret == ["components.kube-apiserver.extraEnvs.A", "hosts.w1.bmc"]


def without_one(data: Any) -> Iterator[Any]:
    """Yield the JSON data once for each key and each list item in it, at any depth, without that one."""
    if isinstance(data, dict):
        for key, value in data.items():
            yield {name: each for name, each in data.items() if name != key}
            yield from (data | {key: each} for each in without_one(value))
    elif isinstance(data, (list, tuple)):
        for at, value in enumerate(data):
            yield [*data[:at], *data[at + 1 :]]
            yield from ([*data[:at], each, *data[at + 1 :]] for each in without_one(value))


def differing(path: str, old: Any, new: Any) -> Iterator[str]:
    if isinstance(old, msgspec.Struct) and isinstance(new, msgspec.Struct):
        for each in msgspec.structs.fields(old):
            here = f"{path}.{each.encode_name}".removeprefix(".")
            yield from differing(here, getattr(old, each.name), getattr(new, each.name))
    elif path == "components":
        for name in {**old, **new}:
            yield from differing(f"{path}.{name}", *(each.get(name, ComponentSettings()) for each in (old, new)))
    elif old != new:
        yield path


@pytest.mark.parametrize("key", KEYS.values())
@pytest.mark.usefixtures("unchecked")
def test_a_revert_of_any_field_happens_or_the_plan_says_why_not(coordinator: Coordinator, key: str) -> None:
    """The earlier file has the default of the setting, or lacks one field or item of it."""
    default = msgspec.to_builtins(getattr(create(coordinator, **NEEDS.get(key, {})), NAMES[key]))
    create(coordinator, **{key: SAMPLES[key]}, **NEEDS.get(key, {}))
    data, reverted = view.of_cluster(coordinator), 0
    for earlier in (default, *without_one(data[key])):
        text = json.dumps(data | {key: earlier}).encode()
        try:
            steps = planner.plan(ApplyArguments("f", text), coordinator)
        except InvalidInput, Refused:
            continue
        file = loader.parse(text, "f", coordinator.records.require_cluster().cluster)[0]
        wanted = addon_files.with_stored(view.with_secrets(file, coordinator).cluster(), {})  # pins omitted versions
        found = outcome(coordinator, steps, wanted)
        wanted = msgspec.structs.replace(wanted, endpoint=wanted.endpoint or found.endpoint)
        left = differing("", found, wanted)
        assert [each for each in left if not each.startswith(tuple(paths(steps.kept)))] == [], earlier
        assert bool(steps.operations) == bool(steps.differences)
        reverted += bool(steps.operations)
    if key == "endpoint":
        assert found.endpoint != SAMPLES[key]
    is_fixed = key in KEPT - {"trustedKeys", "files", "addons", "nodePools"}
    assert reverted or is_fixed, "every earlier file was refused"


@pytest.mark.usefixtures("unchecked")
def test_a_list_removes_a_name_and_never_an_address_of_the_api(coordinator: Coordinator) -> None:
    create(coordinator, endpoint="now.example:6443", certSans=["own.example", "former.example", "now.example"])
    coordinator.publisher.update_cluster(endpoint_sans=("former.example",))
    data = view.of_cluster(coordinator) | {"certSans": ["new.example"]}
    steps = plan(coordinator, data)
    assert configured(steps) == ConfigureArguments(cert_sans=("new.example",), removed_sans=("own.example",))
    assert (paths(steps.unconfirmed), [each.split(":")[0] for each in steps.kept]) == (
        ["certSans"],
        ["certSans former.example"],
    )
    assert "now.example" in plan(coordinator, data | {"endpoint": "other.example:6443"}).kept[0]
    assert configured(plan(coordinator, data | {"complete": False})).removed_sans == ("own.example",)


@pytest.mark.usefixtures("unchecked")
def test_a_revert_to_a_secret_that_is_gone_is_refused(coordinator: Coordinator) -> None:
    create(coordinator, components={"kube-apiserver": {"extraEnvs": {"A": SECRET}}})
    committed = view.of_cluster(coordinator)
    create(coordinator)
    with pytest.raises(InvalidInput, match=r"^components\.kube-apiserver\.extraEnvs\.A: "):
        plan(coordinator, committed)


@pytest.mark.usefixtures("unchecked")
def test_an_omitted_host_stays_as_it_is(coordinator: Coordinator) -> None:
    create(coordinator, components={"kube-scheduler": {"extraArgs": {"v": "2"}}})
    data = view.of_cluster(coordinator)
    del data["hosts"][1]["address"]
    for hosts in (data["hosts"][:0], data["hosts"][1:]):
        steps = plan(coordinator, data | {"hosts": hosts})
        assert (steps.operations, steps.removals, paths(steps.kept)) == ((), (), ["hosts"])


@pytest.mark.usefixtures("unchecked")
def test_an_omission_removes_no_key_and_no_data(coordinator: Coordinator) -> None:
    flags = {"encryption-provider-config": "/keys/config.yaml", "etcd-prefix": "/old"}
    flags["service-account-issuer"] = "https://issuer.example"
    socket = {"name": "kms", "hostPath": "/run/kms", "mountPath": "/run/kms"}
    volume = {"name": "keys", "hostPath": "/etc/keys", "mountPath": "/keys"}
    cluster = create(
        coordinator,
        components={
            "kube-apiserver": {"extraArgs": flags | {"v": "2"}, "extraVolumes": [socket, volume]},
            "etcd": {"extraArgs": {"quota-backend-bytes": "8589934592"}},
        },
        files=[{"path": "/etc/keys/config.yaml", "source": "password"}, {"path": "/etc/other", "content": "a"}],
        etcdSnapshots={"retention": 100, "recipients": SAMPLES["etcdSnapshots"]["recipients"]},
        containerRuntime={"source": "bundle"},
        kubelet={"cgroupDriver": "cgroupfs"},
    )
    steps = plan(coordinator, COMPLETE | {"files": []})
    step, old = configured(steps), cluster.component("kube-apiserver")
    assert step.components == {"kube-apiserver": msgspec.structs.replace(old, extra_args={**flags})}
    assert step.fields == {"files": json.loads(msgspec.json.encode(cluster.files[:1]))}
    assert paths(steps.removals) == ["components.kube-apiserver.extraArgs.v", "files./etc/other"]
    assert {*paths(steps.kept)} == {
        *("kubernetesVersion", "encryptionAtRest", "containerRuntime.source", "kubelet.cgroupDriver", "hosts"),
        *("etcdSnapshots.retention", "etcdSnapshots.recipients", "files./etc/keys/config.yaml"),
        *(f"components.kube-apiserver.extraArgs.{each}" for each in flags),
        *("components.kube-apiserver.extraVolumes.keys", "components.kube-apiserver.extraVolumes.kms"),
        "components.etcd.extraArgs.quota-backend-bytes",
    }


@pytest.mark.usefixtures("unchecked")
def test_a_list_that_is_written_loses_its_entries_after_a_confirmation(coordinator: Coordinator) -> None:
    create(coordinator, trustedKeys=[KEY], addons=SAMPLES["addons"], deadHostSeconds=5)
    data = view.of_cluster(coordinator)
    moved = data["addons"][1] | {"namespace": "other"}
    steps = plan(coordinator, data | {"trustedKeys": [], "addons": [data["addons"][0], moved], "deadHostSeconds": 3})
    assert paths(steps.removals) == ["trustedKeys", *(f"addons.{each['name']}" for each in SAMPLES["addons"][1:])]
    assert configured(steps).fields == {"trusted_keys": [], "dead_host_seconds": 3}


def test_nothing_starts_until_every_removal_is_confirmed(coordinator: Coordinator) -> None:
    create(coordinator, deadHostSeconds=5, rebootSchedule={"update": True})
    runner = Runner(coordinator, OPERATION_TYPES)
    request = ApplyArguments("f", json.dumps(COMPLETE).encode())
    removals = planner.plan(request, coordinator).removals
    for confirmed in ((), removals[:1]):
        with pytest.raises(Refused):
            start(planner.PLANNER, msgspec.structs.replace(request, confirmed=confirmed), runner, coordinator)
    assert not coordinator.records.operations()
    assert planner.plan(msgspec.structs.replace(request, yes=True), coordinator).unconfirmed == ()
    started = start(planner.PLANNER, msgspec.structs.replace(request, confirmed=removals), runner, coordinator)
    assert (len(started.operations), len(started.removals)) == (1, 2)
    assert start(planner.PLANNER, request, runner, coordinator).operations[0].id == started.operations[0].id


@pytest.mark.parametrize("off", [{"dns": "none"}, {"kubeProxy": {"mode": "none"}}, {"deadHostSeconds": 5}])
def test_a_replacement_is_installed_before_what_it_replaces_is_deleted(
    coordinator: Coordinator, off: dict[str, Any]
) -> None:
    create(coordinator)
    manifest = coordinator.pki.store_file(
        gzip.compress(b'{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}}')
    )
    data = {"apiVersion": "kubefort.dev/v1", "kind": "Cluster", "addons": [{"name": "a", "manifests": [manifest]}]}
    kinds = [name for name, _ in plan(coordinator, data | off).operations]
    assert kinds == (["configure", "addons"] if "deadHostSeconds" in off else ["addons", "configure"])


@pytest.mark.parametrize(
    ("off", "workload", "values", "displaces"),
    [
        ({"dns": "none"}, ("Deployment", "coredns", "kube-system"), "", True),
        ({"dns": "none"}, ("Deployment", "coredns", "dns"), "", False),
        ({"dns": "none"}, ("DaemonSet", "kube-proxy", "kube-system"), "", False),
        ({"dns": "none"}, None, 'fullnameOverride: "coredns"', True),
        ({"kubeProxy": {"mode": "none"}}, ("DaemonSet", "kube-proxy", "kube-system"), "", True),
        ({"kubeProxy": {"mode": "none"}}, None, 'kubeProxyReplacementHealthzBindAddr: "0.0.0.0:10256"', True),
        ({"kubeProxy": {"mode": "none"}}, None, "kubeProxyReplacement: true", False),
    ],
)
def test_a_replacement_that_needs_the_same_name_or_port_follows_the_deletion(
    coordinator: Coordinator,
    monkeypatch: pytest.MonkeyPatch,
    off: dict[str, Any],
    workload: tuple[str, str, str] | None,
    values: str,
    displaces: bool,
) -> None:
    create(coordinator)
    monkeypatch.setattr(planner, "_check_operations", lambda *_: None)  # a chart needs a bundle with helm
    store, addon = coordinator.pki.store_file, dict[str, Any](name="a", namespace="kube-system")
    if workload:
        kind, name, namespace = workload
        found = {"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name, "namespace": namespace}}
        addon |= {"manifests": [store(gzip.compress(json.dumps(found).encode()))]}
    else:
        addon |= {"chart": {"path": store(gzip.compress(b"chart"))}, "valuesFiles": [store(values.encode())]}
    data = {"apiVersion": "kubefort.dev/v1", "kind": "Cluster", "addons": [addon]}
    kinds = [name for name, _ in plan(coordinator, data | off).operations]
    assert kinds == (["configure", "addons"] if displaces else ["addons", "configure"])


@pytest.mark.parametrize("deletes", [True, False])
def test_no_upgrade_runs_between_a_deletion_and_its_replacement(
    coordinator: Coordinator, monkeypatch: pytest.MonkeyPatch, deletes: bool
) -> None:
    cluster, upgrade = create(coordinator), UpgradeArguments("v1.37.0")
    monkeypatch.setattr(version, "_plan_upgrades", lambda *_: (Steps((("upgrade", upgrade),)), True))
    change = ConfigureArguments(fields={"dns": "none"} if deletes else {})
    steps, _ = version.with_upgrades([("addons", upgrade), ("configure", change)], upgrade, cluster, coordinator)
    assert [name for name, _ in steps] == (
        ["addons", "configure", "upgrade"] if deletes else ["configure", "upgrade", "addons"]
    )
