from typing import Any

import pytest
from kubefort.errors import InvalidInput
from kubefort.model.settings.cluster import Cluster, ComponentSettings
from kubefort.model.settings.removed_flags import in_version, unknown
from kubefort.model.versions import NEWEST, OLDEST, ROWS, Version, VersionRules, etcd_rules, not_supported, parse, rules


@pytest.mark.parametrize(
    ("text", "version"),
    [
        ("v1.36.2", Version(36, 2)),
        ("1.29.0", Version(29, 0)),
        ("v1.31.0-lab", Version(31, 0, "-lab")),
        ("v1.37.0-rc.1", Version(37, 0, "-rc.1")),
        ("v1.30.1+k0s.0", Version(30, 1, "+k0s.0")),
    ],
)
def test_valid_versions_are_parsed(text: str, version: Version) -> None:
    assert parse(text) == version
    assert str(version) == f"v{text.removeprefix('v')}"


@pytest.mark.parametrize("text", ["", "latest", "v1.36", "v2.0.0", "1.36.2 ", "v1.36.x", "v1.36.2.1"])
def test_invalid_version_is_rejected_with_a_hint(text: str) -> None:
    with pytest.raises(InvalidInput) as caught:
        parse(text)
    assert caught.value.hint


@pytest.mark.parametrize("text", ["v1.28.15", "1.20.3", "v1.28.2+k0s.0", "v1.9.0"])
def test_versions_before_the_table_are_refused(text: str) -> None:
    with pytest.raises(InvalidInput) as caught:
        parse(text)
    assert caught.value.message == not_supported(text)
    assert (text in caught.value.message, f"v1.{OLDEST}" in caught.value.hint) == (True, True)


@pytest.mark.parametrize("text", ["v1.29.0", "v1.29.0-rc.1", "v1.100.0", "3.5.16-0", "latest"])
def test_other_text_is_not_called_too_old(text: str) -> None:
    assert not_supported(text) is None


def test_versions_are_ordered() -> None:
    assert parse("v1.29.1") < parse("v1.29.2") < parse("v1.35.0") < parse("v1.36.0")


def test_rows_are_in_order_and_name_real_rules() -> None:
    assert [since for since, _ in ROWS] == sorted({since for since, _ in ROWS})
    names = set(VersionRules.__dataclass_fields__)
    assert all(set(changes) <= names for _, changes in ROWS)


def test_each_row_changes_something() -> None:
    before = VersionRules(OLDEST, beyond_table=False)
    for (minor, patch), changes in ROWS:
        after = rules(Version(minor, patch))
        assert all(getattr(before, name) != value for name, value in changes.items()), (minor, patch)
        before = after


@pytest.mark.parametrize("minor", range(OLDEST, NEWEST + 1))
def test_every_minor_of_the_table_has_rules(minor: int) -> None:
    table = rules(Version(minor, 0))
    assert table.minor == minor
    assert not table.beyond_table


def test_newer_minor_uses_newest_rules_and_is_flagged() -> None:
    newest, newer = rules(Version(NEWEST, 9)), rules(Version(NEWEST + 3, 0))
    assert newer.beyond_table
    assert newer.etcd_flags == newest.etcd_flags
    assert newer.minor == NEWEST + 3


FIRST_MINOR: list[tuple[str, Any, int]] = [
    ("fail_cgroup_v1", True, 31),
    ("etcd_liveness_path", "/livez", 31),
    ("scheduler_readiness_path", "/readyz", 32),
    ("named_probe_ports", True, 34),
    ("runtime_endpoint_in_config", True, 34),
    ("cri_socket_annotation", False, 34),
    ("flexvolume_mount", False, 36),
]


@pytest.mark.parametrize(("rule", "value", "first"), FIRST_MINOR)
def test_rule_applies_from_its_first_minor(rule: str, value: object, first: int) -> None:
    holding = [minor for minor in range(OLDEST, NEWEST + 1) if getattr(rules(Version(minor, 0)), rule) == value]
    assert holding == list(range(first, NEWEST + 1))


@pytest.mark.parametrize(
    ("text", "organization"),
    [
        ("v1.29.0", "kubeadm:cluster-admins"),
        ("v1.35.4", "kubeadm:cluster-admins"),
        ("v1.35.5", ""),
        ("v1.36.2", ""),
    ],
)
def test_apiserver_kubelet_client_organization(text: str, organization: str) -> None:
    assert rules(parse(text)).apiserver_kubelet_client_organization == organization


def test_later_row_can_revert_a_rule() -> None:
    flagged = [minor for minor in range(OLDEST, NEWEST + 1) if rules(Version(minor, 0)).pod_infra_image_flag]
    assert flagged == list(range(OLDEST, 35))


def test_rule_can_start_at_a_patch_version() -> None:
    assert rules(parse("v1.35.4")).apiserver_kubelet_client_organization
    assert not rules(parse("v1.35.5")).apiserver_kubelet_client_organization


@pytest.mark.parametrize(
    ("kubernetes", "tag", "flag", "readiness"),
    [
        ("v1.34.3", "3.6.5-0", "feature-gates", "/readyz"),
        ("v1.34.3", "3.5.16-0", "experimental-initial-corrupt-check", "/readyz"),
        ("v1.34.3", "3.5.10-0", "experimental-initial-corrupt-check", ""),
        ("v1.33.4", "3.4.23-0", "experimental-initial-corrupt-check", ""),
        ("v1.33.4", "v3.4.29", "experimental-initial-corrupt-check", "/readyz"),
        ("v1.33.4", "3.6.5-0", "feature-gates", "/readyz"),
        ("v1.36.2", "latest", "feature-gates", "/readyz"),
    ],
)
def test_etcd_flags_and_probes_follow_the_etcd_version(kubernetes: str, tag: str, flag: str, readiness: str) -> None:
    table = etcd_rules(rules(parse(kubernetes)), f"registry.k8s.io/etcd:{tag}")
    assert flag in dict(table.etcd_flags)
    assert table.etcd_readiness_path == readiness
    assert table.etcd_liveness_path.startswith("/livez" if readiness else "/health")


def test_1_37_names_the_proxy_mode_and_drops_the_cadvisor_flags() -> None:
    assert [rules(parse(each)).kube_proxy_mode for each in ("v1.36.2", "v1.37.0")] == ["", "iptables"]
    flags = {"containerd": "/run/c.sock", "storage-driver-db": "a", "housekeeping-interval": "10s"}
    cluster = Cluster("v1.36.2", components={"kubelet": ComponentSettings(extra_args={**flags})})
    assert (len(unknown(cluster, "v1.36.2")), len(unknown(cluster, "v1.37.0"))) == (0, 2)
    assert in_version(cluster, "v1.37.0").component("kubelet").extra_args == {"housekeeping-interval": "10s"}
