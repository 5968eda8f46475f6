"""An edit of kube-proxy or CoreDNS survives Kubefort's next apply, or the adoption is refused."""

from typing import Any

import pytest
from kubefort.errors import Refused
from kubefort.kubeadm.documents import merged
from kubefort.model.document import encode
from kubefort.model.operations.operation import AdoptArguments
from kubefort.model.settings.cluster import Cluster
from kubefort.redaction import sources
from kubefort.v1.control_pb2 import StartOperationRequest
from kubefort_coordinator.core.api.auditing import describe_request
from kubefort_coordinator.core.engine import journal
from kubefort_coordinator.features.adopt.addons import require_kept
from kubefort_coordinator.features.adopt.operation import OPERATION_TYPE
from kubefort_coordinator.lifecycle.objects.install import with_owners_fields
from kubefort_coordinator.lifecycle.objects.manifests import addon_objects
from msgspec.structs import replace

from tests.support.parity.sample import artifacts

CLUSTER = Cluster("v1.34.3", endpoint="192.0.2.1:6443")
ARTIFACTS = artifacts(CLUSTER.kubernetes_version)


def edited(kind: str, pod: dict[str, Any], container: dict[str, Any]) -> AdoptArguments:
    live = next(each for each in addon_objects(CLUSTER, ARTIFACTS) if each["kind"] == kind)
    spec = live["spec"]["template"]["spec"]
    live["spec"]["template"]["spec"] = merged(spec, {"containers": [merged(spec["containers"][0], container)], **pod})
    return AdoptArguments(CLUSTER, "cp1", addons=(live,))


@pytest.mark.parametrize(
    ("kind", "pod", "container"),
    [
        ("Deployment", {"nodeSelector": {"dns": "yes"}}, {"resources": {"limits": {"memory": "1Gi"}}}),
        ("Deployment", {"volumes": [{"name": "config-volume", "configMap": {"name": "coredns"}}]}, {}),
        ("DaemonSet", {"nodeSelector": {"proxy": "yes"}}, {}),
        ("DaemonSet", {"affinity": None}, {"resources": {"limits": {"memory": "1Gi"}}}),
    ],
)
def test_edit_that_stays_is_accepted(kind: str, pod: dict[str, Any], container: dict[str, Any]) -> None:
    require_kept(edited(kind, pod, container), ARTIFACTS)


@pytest.mark.parametrize(
    ("kind", "pod", "container"),
    [
        ("Deployment", {"dnsPolicy": "None"}, {}),
        ("Deployment", {}, {"readinessProbe": {"periodSeconds": 30}}),
        ("DaemonSet", {}, {"command": ["/usr/local/bin/kube-proxy", "--v=2"]}),
    ],
)
def test_other_edit_needs_a_decision(kind: str, pod: dict[str, Any], container: dict[str, Any]) -> None:
    arguments = edited(kind, pod, container)
    with pytest.raises(Refused):
        require_kept(arguments, ARTIFACTS)
    require_kept(replace(arguments, ignored_checks=("addonedits",)), ARTIFACTS)
    require_kept(replace(arguments, cluster=replace(CLUSTER, dns="none", kube_proxy={"mode": "none"})), ARTIFACTS)


def test_further_permission_of_coredns_needs_a_decision() -> None:
    def granting(verb: str) -> AdoptArguments:
        live = next(each for each in addon_objects(CLUSTER, ARTIFACTS) if each["kind"] == "ClusterRole")
        live["rules"].insert(0, {"apiGroups": [""], "resources": ["nodes"], "verbs": [verb]})
        return AdoptArguments(CLUSTER, "cp1", addons=(live,))

    require_kept(granting("get"), ARTIFACTS)  # from an older kubeadm
    with pytest.raises(Refused):
        require_kept(granting("watch"), ARTIFACTS)


def test_mounted_volume_exists_after_the_owner_has_renamed_it() -> None:
    wanted = next(each for each in addon_objects(CLUSTER, ARTIFACTS) if each["kind"] == "Deployment")
    live = edited("Deployment", {"volumes": [{"name": "own", "configMap": {"name": "own"}}]}, {}).addons[0]
    volumes = with_owners_fields(wanted, live)["spec"]["template"]["spec"]["volumes"]
    assert [each["name"] for each in volumes] == ["config-volume", "own"]


def test_owners_variable_is_quoted_nowhere_and_is_a_known_secret() -> None:
    secret = "x7Kq2mVz9Lp4"
    arguments = edited("DaemonSet", {}, {"env": [{"name": "OWN", "value": secret}], "command": ["a", f"--b={secret}"]})
    with pytest.raises(Refused) as refused:
        require_kept(arguments, ARTIFACTS)
    audited = describe_request(StartOperationRequest(kind="adopt", arguments=encode(arguments)))
    assert secret not in f"{refused.value.message} {refused.value.hint} {audited} {OPERATION_TYPE.title(arguments)}"
    stored = journal.stored(edited("Deployment", {}, {"env": [{"name": "OWN", "value": secret}]}))
    assert secret.encode() in {*sources.in_settings(stored)}
