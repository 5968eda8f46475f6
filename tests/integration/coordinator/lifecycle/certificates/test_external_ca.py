"""An external CA: exporting CSRs, signing them with openssl, and importing or rejecting the certificates."""

from dataclasses import replace

import pytest
from kubefort.errors import InvalidInput, KubefortError
from kubefort.kubeadm.certificates import Certificate
from kubefort.model.operations.operation import ImportArguments, RotateArguments
from kubefort.model.settings.cluster import ProvidedCA
from kubefort.pki import identity
from kubefort.pki.ca import csr_for
from kubefort_coordinator.core.pki import external_ca

from tests.explore.templates import bootstrap_arguments, entries
from tests.support.cluster.external_ca import ExternalCA

KUBELET = Certificate("kubelet", "kubernetes", "system:node:cp1", ("system:nodes",))


@pytest.fixture
def outside(tmp_path):
    return ExternalCA(tmp_path, "kubernetes")


@pytest.fixture
def cluster(simulate, outside):
    cluster = simulate(0, 0)
    given = {"kubernetes": ProvidedCA(str(outside.certificate))}
    cluster.start("bootstrap", bootstrap_arguments(entries(1, 0), certificate_authorities=given))
    cluster.join("cp1", "control-plane")
    assert cluster.finish("bootstrap").error == ""
    return cluster


def request_certificate(cluster, request):
    """Return the certificate, or the error message."""
    try:
        return cluster.call("SignCertificate", cluster.host("cp1"), name="kubelet", csr=request).certificate
    except KubefortError as error:
        return error.message


def test_import_accepts_only_certificates_that_match_a_csr(cluster, outside, tmp_path):
    records, request = cluster.coordinator.records, csr_for(identity.new_key(), KUBELET)
    assert "must sign the CSR for cp1.kubelet" in request_certificate(cluster, request)
    good = outside.sign(request)
    wrong = {
        "is not signed by": ExternalCA(tmp_path, "other-ca").sign(request),
        "subject CN=admin": outside.sign(request, "-subj", "/CN=admin"),
        "extendedKeyUsage": outside.sign(request, "-copy_extensions", "none"),
        "pending CSR": outside.sign(csr_for(identity.new_key(), KUBELET)),
    }
    for words, bad in wrong.items():
        with pytest.raises(KubefortError, match=words):
            cluster.start("import-certificates", ImportArguments({"good": good, "bad": bad}))
    assert [each.csr for each in external_ca.pending_csrs(records)] == [request]
    cluster.run("import-certificates", ImportArguments({"good": good}))
    assert (request_certificate(cluster, request), external_ca.pending_csrs(records)) == (good, ())
    assert "must sign" in request_certificate(cluster, csr_for(identity.new_key(), KUBELET))


def test_csr_with_extra_names_is_never_exported(cluster):
    for more in (replace(KUBELET, organizations=("system:masters",)), replace(KUBELET, dns_names=("bank.example",))):
        assert "names or key usages" in request_certificate(cluster, csr_for(identity.new_key(), more))
    assert external_ca.pending_csrs(cluster.coordinator.records) == ()
    with pytest.raises(KubefortError, match="external CA: kubernetes"):
        cluster.start("rotate", RotateArguments(("kubernetes",)))


def test_invalid_ca_files_are_rejected(tmp_path):
    root = ExternalCA(tmp_path, "root")
    (tmp_path / "chain").write_text(ExternalCA(tmp_path, "below", root).chain)
    (tmp_path / "leaf").write_text(root.sign(csr_for(identity.new_key(), KUBELET)))
    cases = {
        ("missing",): "No such file",
        ("root.key",): "PEM",
        ("leaf",): "lacks CA:TRUE",
        ("below.crt",): "chain up to the root",
        ("root.crt", "below.key"): "does not match",
        ("chain", "below.key"): "is a chain",
    }
    for names, words in cases.items():
        with pytest.raises(InvalidInput, match=words):
            external_ca.read(ProvidedCA(*(str(tmp_path / name) for name in names)))
    assert external_ca.read(ProvidedCA(str(tmp_path / "chain"))).key == ""
