"""What `networkPolicies` is if cluster.yaml omits it, and with which settings it can be combined."""

import pytest
from kubefort.config import loader
from kubefort.errors import InvalidInput
from kubefort.migrations import last_release
from kubefort.model.network.policies import PolicyMode
from kubefort.model.settings import defaults
from kubefort.model.settings.cluster import Cluster

HEAD = b"apiVersion: kubefort.dev/v1\nkind: Cluster\n"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (b"", "enforced"),
        (b"networkPolicies: ignored", "ignored"),
        (b"podNetwork: external", "unmanaged"),
        (b"addons: [kube-network-policies]", "unmanaged"),
    ],
)
def test_a_new_cluster_gets_one_enforcer_on_the_built_in_network(text: bytes, expected: str) -> None:
    file, _ = loader.parse(HEAD + text, "cluster.yaml")
    assert file.cluster().network_policies == expected


@pytest.mark.parametrize("text", [b"podNetwork: external", b"addons: [kube-network-policies]"])
def test_a_second_enforcer_is_refused(text: bytes) -> None:
    with pytest.raises(InvalidInput, match="networkPolicies"):
        loader.parse(HEAD + b"networkPolicies: enforced\n" + text, "cluster.yaml")


@pytest.mark.parametrize("text", [b"", b"complete: true"])
@pytest.mark.parametrize("mode", ["unmanaged", "ignored", "enforced"])
def test_an_omission_changes_no_traffic_of_an_older_cluster(text: bytes, mode: PolicyMode) -> None:
    cluster = Cluster("v1.36.2", network_policies=mode)
    resolved = loader.resolve(HEAD + text, "cluster.yaml", loader.Running(cluster, defaults_version=defaults.FIRST))
    assert loader.overlay(cluster, resolved.file, resolved.written).network_policies == mode


def test_the_addon_is_refused_in_a_cluster_that_enforces_already() -> None:
    running = loader.Running(Cluster("v1.36.2", network_policies="enforced"))
    with pytest.raises(InvalidInput, match="two enforcers"):
        loader.resolve(HEAD + b"addons: [kube-network-policies]", "cluster.yaml", running)


@pytest.mark.parametrize(("mode", "unknown"), [("enforced", ["networkPolicies"]), ("ignored", [])])
def test_only_enforcement_needs_a_newer_agent(mode: str, unknown: list[str]) -> None:
    assert last_release.unknown_settings({"networkPolicies": mode}) == unknown
