"""Test which key versions are valid during a rotation, what secrets contain, and which components restart."""

import re
from pathlib import Path

import pytest
import yaml
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from kubefort.model.hosts.status import Facts
from kubefort.model.settings.cluster import Cluster
from kubefort.model.settings.keys import READERS, SECRETS, SIGNING, STEPS, KeyStep, restarted_for
from kubefort_coordinator.core.desired.key_versions import rotated_secrets, rotating_keys, versions
from kubefort_coordinator.core.pki.keystore import Pki
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord, Rotation

from tests.support.paths import REPOSITORY


def record(done: KeyStep, now: int = 1) -> ClusterRecord:
    rotation = Rotation(("kubernetes", "etcd"), done=done)
    return ClusterRecord(Cluster("v1.36.2"), "cp1", key_versions={"kubernetes": now}, rotation=rotation)


def host(step: KeyStep) -> HostRecord:
    return HostRecord("cp1", "control-plane", "192.0.2.1", Facts("cp1", "m", "192.0.2.1"), 0, key_step=step)


@pytest.mark.parametrize("done", STEPS[:-1])
def test_hosts_one_step_apart_accept_each_others_keys(done: KeyStep) -> None:
    """Between two steps, the key that any host or the coordinator uses must be valid for all the others."""
    next_ = STEPS[STEPS.index(done) + 1]
    valid = [versions(record(done), "kubernetes", who) for who in (host(done), host(next_), None)]
    for used, *_ in valid:
        assert all(used in each for each in valid)


def test_only_new_version_is_valid_after_rotation() -> None:
    assert versions(record("drop", 4), "kubernetes", host("drop")) == (5,)
    ended = ClusterRecord(Cluster("v1.36.2"), "cp1", key_versions={"kubernetes": 5})
    assert versions(ended, "kubernetes") == (5,)
    assert rotated_secrets(ended, host("")) == {"pki/ca.crt": (5,), "pki/ca.key": (5,)}


def test_specs_list_no_key_versions_before_first_rotation() -> None:
    never = ClusterRecord(Cluster("v1.36.2"), "cp1")
    assert (rotated_secrets(never, host("")), rotating_keys(never, host(""))) == ({}, ())


def test_controller_manager_signs_with_a_single_ca() -> None:
    assert rotated_secrets(record("accept"), host("accept"))[SIGNING] == (1, 2)
    assert rotating_keys(record("accept"), host("accept")) == ("kubernetes", "etcd")


@pytest.fixture
def pki(tmp_path: Path) -> Pki:
    pki = Pki(tmp_path)
    pki.ensure_cluster_keys("ECDSA-P256")
    for key in SECRETS:
        pki.ensure_key(key, 2, "ECDSA-P256")
    return pki


def test_first_ca_in_a_bundle_signs(pki: Pki) -> None:
    old, new = pki.cluster_ca("etcd"), pki.cluster_ca("etcd", (2,))
    both = pki.cluster_ca("etcd", (2, 1))
    assert (both.certificate, both.key) == (new.certificate + old.certificate, new.key)
    assert pki.secret(SIGNING, (2, 1)).decode() == pki.cluster_ca("kubernetes", (2,)).certificate
    for ca in (old, new, both):
        own = x509.load_pem_x509_certificate(ca.certificate.encode()).public_key()
        assert own == serialization.load_pem_private_key(ca.key.encode(), None).public_key()


def test_tokens_and_secrets_of_both_key_versions_are_accepted(pki: Pki) -> None:
    publics = pki.secret("pki/sa.pub", (2, 1))
    assert publics == pki.secret("pki/sa.pub", (2,)) + pki.secret("pki/sa.pub")
    assert pki.secret("pki/sa.key", (2, 1)) == pki.secret("pki/sa.key", (2,)) != pki.secret("pki/sa.key")
    providers = yaml.safe_load(pki.secret("encryption-config", (2, 1)))["resources"][0]["providers"]
    assert [key["name"][:4] for key in providers[0]["secretbox"]["keys"]] == ["key2", "key1"]
    assert providers[1] == {"identity": {}}


@pytest.mark.parametrize(
    ("active", "names"), [((1,), "1"), ((1, 2), "12"), ((2,), "21"), ((2, 3), "231"), ((3, 2), "321"), ((3,), "321")]
)
def test_every_earlier_encryption_key_still_decrypts(pki: Pki, active: tuple[int, ...], names: str) -> None:
    pki.ensure_key("encryption", 3, "ECDSA-P256")
    providers = yaml.safe_load(pki.secret("encryption-config", active))["resources"][0]["providers"]
    found = [key["name"] for key in providers[0]["secretbox"]["keys"]]
    assert [name[:4] for name in found] == [f"key{each}" for each in names]
    assert pki.encryption_key_names(active) == {f"secretbox:{name}" for name in found}


def test_ensure_key_is_idempotent(pki: Pki) -> None:
    before = [pki.secret(name, (2, 1)) for names in SECRETS.values() for name in names]
    for key in SECRETS:
        pki.ensure_key(key, 2, "ECDSA-P256")
    assert before == [pki.secret(name, (2, 1)) for names in SECRETS.values() for name in names]


def test_only_components_that_read_a_secret_at_startup_restart() -> None:
    assert restarted_for(["etcd"]) == ("kube-apiserver", "etcd")
    assert restarted_for(["service-account"]) == ("kube-apiserver", "kube-controller-manager")
    assert restarted_for(["front-proxy"]) == ()
    assert {each.secret for each in READERS} <= {name for names in SECRETS.values() for name in names}


def test_documentation_lists_all_key_consumers() -> None:
    text = (REPOSITORY / "docs/reference/key-consumers.md").read_text()
    rows = re.findall(r"^\| (.+?) \| `(.+?)` \| (.+?) \| (.+?) \|$", text, re.MULTILINE)
    assert [(each.name, each.secret, each.use, each.reload_method) for each in READERS] == [
        row for row in rows if row[1] in {each.secret for each in READERS}
    ]
