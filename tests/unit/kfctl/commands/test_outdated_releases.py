"""The warnings about a Kubernetes, etcd, containerd or runc that is out of support or has a known fault."""

import json

import pytest
from kubefort.model.hosts.status import RuntimeStatus
from kubefort.model.releases import outdated
from kubefort.model.releases.outdated import Product
from kubefort.model.versions import DEFAULT, ETCD_PATCHES, PATCHES, parse, pinned, rules
from msgspec.structs import replace

from tests.support.kfctl.cli import Kfctl


@pytest.fixture(autouse=True)
def date(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outdated, "today", lambda: "2026-12-28")


@pytest.mark.parametrize(
    ("product", "version", "today", "warns"),
    [
        ("Kubernetes", "v1.35.11", "2027-02-28", False),
        ("Kubernetes", "v1.35.11", "2027-03-01", True),
        ("Kubernetes", "v1.36.0", "2026-12-28", True),
        ("Kubernetes", "v1.36.2", "2026-12-28", True),
        ("Kubernetes", "v1.36.3", "2026-12-28", False),
        ("Kubernetes", "v1.99.0", "2099-01-01", False),
        ("containerd", "1.7.24~ds1", "2026-09-30", False),
        ("containerd", "1.7.24~ds1", "2026-10-01", True),
        ("containerd", "2.0.14", "2026-12-28", True),
        ("containerd", "2.3.8", "2026-12-28", True),
        ("containerd", "2.4.3", "2026-12-28", True),
        ("runc", "1.1.15+ds1", "2026-12-28", True),
        ("runc", "1.5.3", "2026-12-28", True),
        ("runc", "1.6.1", "2026-12-28", False),
        ("etcd", "3.4.45", "2026-12-28", True),
        ("etcd", "3.6.8", "2026-12-28", True),
        ("etcd", "3.6.9", "2026-12-28", False),
        ("etcd", "3.7.3", "2026-12-28", True),
        ("containerd", "2.3.10", "2026-12-28", False),
        ("containerd", "", "2026-12-28", False),
    ],
)
def test_warning(product: Product, version: str, today: str, warns: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outdated, "today", lambda: today)
    assert bool(outdated.warning(product, version)) == warns


def test_the_defaults_are_not_outdated_and_every_minor_version_has_a_date() -> None:
    version = pinned(DEFAULT)
    assert outdated.warning("Kubernetes", version) is None
    assert outdated.warning("containerd", rules(parse(version)).containerd) is None
    for minor in PATCHES:
        assert outdated.warning("runc", rules(parse(f"v1.{minor}.0")).runc) is None
    for minor, patch in ETCD_PATCHES.items():
        assert outdated.warning("etcd", f"3.{minor}.{patch}") is None
    assert [*outdated.END_OF_LIFE["Kubernetes"]] == [f"1.{minor}" for minor in PATCHES]


def test_doctor_and_plan_warn_but_status_does_not(simulate):
    cluster = simulate(1, 2, releases={"v1.36.2": "3.6.8"}, kubernetes_version="v1.36.2")
    bundled = RuntimeStatus("1.7.24", "2.3.9", own_runc="1.1.5", bundled_runc="1.5.2")
    cluster.host("w1").edit_status = lambda _, status: replace(status, runtime=RuntimeStatus("1.6.20"))
    cluster.host("w2").edit_status = lambda _, status: replace(status, runtime=bundled)
    cluster.wait(15)
    doctor, status = cluster.kfctl_on("coordinator", "doctor -o json"), cluster.kfctl("status -o json")
    found = [(each["reason"], each["subject"]) for each in json.loads(doctor.stdout) if "Outdated" in each["reason"]]
    assert found == [
        ("KubernetesOutdated", "v1.36.2"),
        ("EtcdOutdated", "3.6.8"),
        ("ContainerdOutdated", "1.6.20"),
        ("RuncOutdated", "1.5.2"),
    ]
    of_status = str(json.loads(status.stdout)["findings"])
    assert (doctor.exit_code, status.exit_code, "Outdated" in of_status) == (0, 0, False)
    assert len(cluster.json("upgrade plan")["warnings"]) == 4


@pytest.mark.parametrize(
    ("words", "warnings"),
    [
        ("v1.36.7", 0),
        ("v1.36.7 --runc=1.5.2 --etcd=3.6.8", 2),
        ("v1.38.0", 1),
        ("v1.36.2 --helm=3.21.4", 1),
        ("v1.34.3 --helm=4.2.0 --containerd=2.1.4", 2),
    ],
)
def test_bundle_create_warns(kfctl: Kfctl, words: str, warnings: int) -> None:
    result = kfctl("bundle", "create", *words.split(), "--dry-run")
    assert (result.exit_code, result.stderr.count("warning: ")) == (0, warnings)
