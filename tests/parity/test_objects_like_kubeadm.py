"""Compare the cluster's objects semantically with those that kubeadm's dry run creates."""

import re
from collections.abc import Iterable, Mapping
from typing import Any

import yaml
from kfctl.actions.adoption.adopt_config import ADDONS, KubeadmState, node_settings
from kubefort.config import config_fields
from kubefort.kubeadm.certificates import CA_FILES
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.operations.operation import AdoptArguments
from kubefort.model.versions import NO_BALANCERS, ROLE_KEY, parse
from kubefort_coordinator.features.adopt.addons import require_kept
from kubefort_coordinator.lifecycle.objects.manifests import addon_objects, cluster_objects

from tests.support.parity.compare import differences, pruned, without
from tests.support.parity.known_differences import expected
from tests.support.parity.kubeadm_output import Stock

TOKEN = re.compile(r"Secret bootstrap-token-\w+")
HASH = "kubeadm.kubernetes.io/component-config.hash"


def test_objects(theirs: Stock, spec: NodeSpec) -> None:
    ca = theirs.file(CA_FILES["kubernetes"]).read_bytes()
    ours = by_key(
        [
            *cluster_objects(spec.cluster, spec.artifacts, [spec.node], ca),
            *addon_objects(spec.cluster, spec.artifacts),
        ]
    )
    stock = {key: content for key, content in by_key(theirs.objects).items() if not TOKEN.fullmatch(key)}
    for key in sorted({*ours, *stock}):
        found = differences(stock.get(key), ours.get(key))
        assert set(found) == expected(theirs.version, f"object {key}"), (key, found)


def test_adoption_finds_no_settings_in_kubeadm_defaults(theirs: Stock) -> None:
    maps = {each["metadata"]["name"]: each["data"] for each in theirs.objects if each["kind"] == "ConfigMap"}
    state = KubeadmState(maps, (), (), ())
    found = node_settings(state.cluster, ADDONS, state.kubelet, state.document("kube-proxy", "config.conf"))
    assert found["kubelet"].pop("cgroupDriver") == state.kubelet.get("cgroupDriver", "cgroupfs")
    assert (found["kubelet"], found["kubeProxy"]) == (
        {"shutdownGracePeriod": "0s", "podPidsLimit": -1, "systemReserved": {}},
        {},
    )


def test_every_field_that_kubeadm_writes_is_known(theirs: Stock) -> None:
    maps = {each["metadata"]["name"]: each["data"] for each in theirs.objects if each["kind"] == "ConfigMap"}
    state, minor = KubeadmState(maps, (), (), ()), parse(theirs.version).minor
    assert [*config_fields.check(state.kubelet, config_fields.KUBELET, minor)] == []
    assert [*config_fields.check(state.document("kube-proxy", "config.conf"), config_fields.KUBE_PROXY, minor)] == []


def test_control_plane_labels_and_taints(theirs: Stock) -> None:
    marking = "".join(line for line in theirs.log.splitlines() if line.startswith("[mark-control-plane]"))
    assert set(re.findall(r"[\w.-]*node[\w.-]*kubernetes\.io/[\w-]+(?!:|[\w-])", marking)) == {ROLE_KEY, NO_BALANCERS}
    assert set(re.findall(r"([\w.-]+kubernetes\.io/[\w-]+):NoSchedule", marking)) == {ROLE_KEY}


def by_key(objects: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    return {f"{item['kind']} {item['metadata']['name']}": normalized(item) for item in objects}


def normalized(item: Mapping[str, Any]) -> Any:
    """Normalize an object: ignore zero values, order, defaults, checksums and the generated CA."""
    result = dict(item)
    if item["kind"] == "ConfigMap":
        result["data"] = {name: parsed(text) for name, text in item["data"].items()}
        result["metadata"] = dict(item["metadata"])
        result["metadata"]["annotations"] = without(item["metadata"].get("annotations") or {}, HASH)
    if "subjects" in item:
        result["subjects"] = [without(subject, "apiGroup") for subject in item["subjects"]]
    if item["kind"].startswith("ClusterRole"):
        # The API server drops a namespace here.
        result["metadata"] = without(item["metadata"], "namespace")
    return pruned(sorted_by_name(result))


def parsed(text: str) -> Any:
    try:
        content = yaml.safe_load(text)
    except yaml.YAMLError:
        return text
    if not isinstance(content, dict):
        return text
    return no_false(content)


def no_false(value: Any) -> Any:
    """Drop false values (no setting here defaults to true) and the generated CA from a configuration."""
    if isinstance(value, Mapping):
        items = without(value, "certificate-authority-data").items()
        return {key: no_false(item) for key, item in items if item is not False}
    return [no_false(item) for item in value] if isinstance(value, list) else value


def sorted_by_name(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {key: sorted_by_name(item) for key, item in value.items()}
    if isinstance(value, list):
        items = [sorted_by_name(item) for item in value]
        named = all(isinstance(item, Mapping) and "name" in item for item in items)
        return sorted(items, key=lambda item: str(item["name"])) if named else items
    return value


def test_adoption_finds_no_edits_in_kubeadms_addons(theirs: Stock, spec: NodeSpec) -> None:
    addons = tuple(each for each in theirs.objects if each["kind"] in ("DaemonSet", "Deployment", "Service"))
    addons += tuple(each for each in theirs.objects if "rules" in each and each["metadata"]["name"] == "system:coredns")
    assert len(addons) == 4
    require_kept(AdoptArguments(spec.cluster, spec.node.name, addons=addons), spec.artifacts)
