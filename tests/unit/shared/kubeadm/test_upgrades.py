"""Version skew rules, upgrade batches and removed flags."""

import pytest
from kubefort.errors import InvalidInput
from kubefort.kubeadm.upgrades import batches, blocker, max_unavailable_count, sort_key, untested_version_warning
from kubefort.model.hosts.spec import Node, NodeSpec, Upgrade
from kubefort.model.settings.cluster import Cluster, ComponentSettings
from kubefort.model.settings.removed_flags import in_version, unknown
from kubefort.model.versions import parse


@pytest.mark.parametrize(
    ("current", "target", "kubelets", "words"),
    [
        ("v1.35.6", "v1.35.7", ("v1.35.6",), ""),
        ("v1.35.6", "v1.36.0", ("v1.35.6",), ""),
        ("v1.36.2", "v1.36.2", ("v1.35.6", "v1.36.2"), ""),
        ("v1.35.6", "v1.36.0-rc.1", (), ""),
        ("v1.36.0-rc.1", "v1.36.0", (), ""),
        ("v1.29.2", "v1.30.0-lab", (), ""),
        ("v1.35.6", "v1.35.5", (), "older than"),
        ("v1.36.0", "v1.36.0-rc.1", (), "older than"),
        ("v1.35.6", "v1.34.9", (), "older than"),
        ("v1.34.1", "v1.36.2", (), "2 minor versions ahead"),
        ("v1.36.2", "v1.37.0", ("v1.34.0",), ""),
        ("v1.36.2", "v1.37.0", ("v1.33.9",), "3 minor versions behind"),
        ("v1.35.6", "v1.36.2", ("v1.37.0",), "newer than the API server"),
        ("v1.35.6", "v1.36.1", ("v1.36.2",), "newer than the API server"),
    ],
)
def test_version_skew_policy(current: str, target: str, kubelets: tuple[str, ...], words: str) -> None:
    found = blocker(parse(current), parse(target), [(f"w{n}", parse(v)) for n, v in enumerate(kubelets)])
    assert (words in (found or "")) if words else found is None


def test_versions_sort_as_released() -> None:
    released = [
        "v1.35.9",
        "v1.36.0-alpha.2",
        "v1.36.0-alpha.x",
        "v1.36.0-rc.2",
        "v1.36.0-rc.10",
        "v1.36.0",
        "v1.36.1",
        "v1.36.10",
    ]
    assert [str(v) for v in sorted(map(parse, reversed(released)), key=sort_key)] == released


@pytest.mark.parametrize(
    ("text", "hosts", "number"),
    [
        ("1", 5, 1),
        ("3", 5, 3),
        ("3", 1, 1),
        ("10%", 3, 1),
        ("25%", 5, 2),
        ("50%", 300, 150),
        ("100%", 4, 4),
        ("1%", 1, 1),
        ("50%", 0, 1),
    ],
)
def test_max_unavailable_rounds_up_to_at_least_one(text: str, hosts: int, number: int) -> None:
    assert max_unavailable_count(text, hosts) == number


@pytest.mark.parametrize("text", ["0", "0%", "-1", "101%", "half", "1.5"])
def test_invalid_max_unavailable_is_rejected(text: str) -> None:
    with pytest.raises(InvalidInput, match=repr(text)):
        max_unavailable_count(text, 3)


def test_batches_contain_every_host_in_order() -> None:
    assert batches(["abcde"], 2, 2) == [("a", "b"), ("c", "d"), ("e",)]
    assert [*map("".join, batches(["abcd", "efghijklmnop"], 1, 5))] == ["a", "bc", "d", "efgh", "ijklm", "nop"]
    assert batches([()], 1, 1) == []


def test_removed_flags_are_reported_and_dropped() -> None:
    settings = {
        "kube-controller-manager": ComponentSettings(extra_args={"volume-host-cidr-denylist": "::/0", "v": "2"})
    }
    cluster = Cluster("v1.30.1", components=settings)
    assert unknown(cluster, "v1.30.2") == []
    assert unknown(cluster, "v1.31.0") == ["--volume-host-cidr-denylist of kube-controller-manager"]
    assert in_version(cluster, "v1.31.0").component("kube-controller-manager").extra_args == {"v": "2"}
    cluster = Cluster("v1.33.0", components={"kubelet": ComponentSettings(extra_args={"cloud-config": "/etc/cloud"})})
    assert unknown(cluster, "v1.34.0") == ["--cloud-config of kubelet"]


def test_removed_feature_gates_and_admission_plugins_are_dropped() -> None:
    given = {
        "enable-admission-plugins": "NodeRestriction,PersistentVolumeLabel",
        "feature-gates": "ReadWriteOncePod=true,NodeSwap=false",
        "disable-admission-plugins": "PersistentVolumeLabel",
        "audit-log-path": "",
    }
    cluster = Cluster("v1.30.0", components={"kube-apiserver": ComponentSettings(extra_args={**given})})
    spec = NodeSpec(1, cluster, Node("a", "192.0.2.1", "control-plane"), "node", upgrade=Upgrade("v1.31.0", (), "node"))
    assert spec.cluster.component("kube-apiserver").extra_args == given
    assert spec.running.cluster.component("kube-apiserver").extra_args == {
        "enable-admission-plugins": "NodeRestriction",
        "feature-gates": "NodeSwap=false",
        "audit-log-path": "",
    }
    assert "--feature-gates=ReadWriteOncePod=true of kube-apiserver" in unknown(cluster, "v1.31.0")


def test_untested_minor_version_gives_a_warning() -> None:
    assert untested_version_warning(parse("v1.36.8")) is None
    for version in ("v1.37.4", "v1.38.0", "v1.39.0"):
        assert version in (untested_version_warning(parse(version)) or "")
