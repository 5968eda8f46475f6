"""`kfctl doctor` names each expired certificate of its host, with a fix that needs none of them."""

import dataclasses
import datetime
from pathlib import Path

import pytest
from kfctl.api import credentials
from kfctl.local import expired_certificates
from kubefort import findings
from kubefort.kubeadm.certificates import certificate
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.reports.health import Finding
from kubefort.model.settings.cluster import ProvidedCA
from kubefort.pki import identity
from kubefort.pki.ca import CertificateAuthority
from kubefort.pki.identity import Identity
from kubefort.system import files, paths

from tests.support.agent.specs import W1, make_cluster, make_spec
from tests.support.kfctl.fixes import faults

CA = CertificateAuthority.from_key(identity.new_key(), "ca", from_epoch=True)


def issued(name: str, days: int) -> Identity:
    key = identity.new_key()
    signed = CA.sign(identity.new_csr(key, name), name, lifetime=datetime.timedelta(days=days))
    return Identity(key, signed, CA.certificate)


@pytest.fixture(autouse=True)
def peer_certificate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Move the host's files to a temporary directory. Return the path of its one certificate, for etcd's peers."""
    for name in ("COORDINATOR", "COORDINATORS", "DATABASE", "REPLICA", "IDENTITY", "OPERATOR_CONFIG"):
        monkeypatch.setattr(paths, name, tmp_path / name)
    spec = make_spec()
    wanted = certificate("etcd/peer", spec.cluster, spec.node)
    assert wanted is not None
    moved = dataclasses.replace(wanted, path=tmp_path / "peer.crt")
    monkeypatch.setattr(expired_certificates, "certificates", lambda *_: (moved,))
    return tmp_path / "peer.crt"


def problems(spec: NodeSpec | None) -> list[Finding]:
    reported = list(expired_certificates.problems(spec, paths.OPERATOR_CONFIG))
    assert [fault for finding in reported for fault in faults(finding)] == []
    return reported


def test_valid_certificates_are_not_reported(peer_certificate: Path) -> None:
    credentials.save(paths.OPERATOR_CONFIG, credentials.admitted("192.0.2.1:7444", issued("root", 30)))
    issued("cp1", 1).save(paths.IDENTITY)
    files.write(peer_certificate, issued("cp1", 1).certificate)
    assert problems(make_spec()) == []


def test_the_only_coordinator_issues_a_new_operator_certificate() -> None:
    credentials.save(paths.OPERATOR_CONFIG, credentials.admitted("192.0.2.1:7444", issued("root", -35)))
    (elsewhere,) = problems(None)
    assert elsewhere.reason == findings.OPERATOR_CERTIFICATE_EXPIRED.id
    assert [fix.kind for fix in elsewhere.fixes] == ["by-hand"]

    files.write(paths.DATABASE, "")
    (on_its_host,) = problems(make_spec())
    assert [(fix.kind, fix.arguments) for fix in on_its_host.fixes] == [("run", ("kfctl", "init"))]


def test_a_worker_is_readmitted() -> None:
    issued("w1", -35).save(paths.IDENTITY)
    (finding,) = problems(make_spec(node=W1))
    assert [fix.arguments for fix in finding.fixes] == [("kfctl", "node", "readmit", "w1")]


def test_only_an_external_ca_needs_a_take_over(peer_certificate: Path) -> None:
    files.write(peer_certificate, issued("cp1", -35).certificate)
    files.write(paths.REPLICA, "")
    (own_ca,) = problems(make_spec())
    assert own_ca.reason == findings.CERTIFICATE_EXPIRED.id
    assert own_ca.fixes[0].kind == "wait"

    cluster = make_cluster(certificate_authorities={"etcd": ProvidedCA("/root/etcd-ca.crt")})
    (external_ca,) = problems(make_spec(cluster))
    assert external_ca.fixes[0].arguments == ("kfctl", "coordinator", "take-over")
