"""An external CA: exporting CSRs, signing them with openssl, and importing or rejecting the certificates."""

from dataclasses import replace
from pathlib import Path

import grpc.aio
import pytest
from kubefort.errors import InvalidInput
from kubefort.kubeadm.certificates import Certificate
from kubefort.model.operations.operation import ImportArguments, RotateArguments
from kubefort.model.settings.cluster import HostEntry, ProvidedCA
from kubefort.pki import identity
from kubefort.pki.ca import csr_for
from kubefort.v1 import fleet_pb2
from kubefort_coordinator.core.pki import external_ca

from tests.support.cluster.external_ca import ExternalCA
from tests.support.coordinator.running import Running, arguments
from tests.support.coordinator.world import LONG

KUBELET = Certificate("kubelet", "kubernetes", "system:node:cp-1", ("system:nodes",))


@pytest.fixture
async def outside(running: Running, tmp_path: Path) -> ExternalCA:
    outside = ExternalCA(tmp_path, "kubernetes")
    given = {"kubernetes": ProvidedCA(str(outside.certificate))}
    state = await running.start(
        "bootstrap", arguments((HostEntry("cp-1", "control-plane"),), certificate_authorities=given)
    )
    await running.join("cp-1", "control-plane")
    assert (await running.end(state.id)).status == "succeeded"
    return outside


async def request_certificate(running: Running, request: str) -> str:
    """Return the certificate, or the error message."""
    async with running.world.hosts[0].stub() as stub:
        try:
            message = fleet_pb2.SignCertificateRequest(name="kubelet", csr=request)  # glossary: allow
            return str((await stub.SignCertificate(message, timeout=LONG)).certificate)
        except grpc.aio.AioRpcError as error:
            return str(error.details())


async def test_import_accepts_only_certificates_that_match_a_csr(running: Running, outside: ExternalCA) -> None:
    records, request = running.world.coordinator.records, csr_for(identity.new_key(), KUBELET)
    assert "must sign the CSR for cp-1.kubelet" in await request_certificate(running, request)
    good = outside.sign(request)
    wrong = {
        "is not signed by": ExternalCA(running.world.directory, "other-ca").sign(request),
        "subject CN=admin": outside.sign(request, "-subj", "/CN=admin"),
        "extendedKeyUsage": outside.sign(request, "-copy_extensions", "none"),
        "pending CSR": outside.sign(csr_for(identity.new_key(), KUBELET)),
    }
    for words, bad in wrong.items():
        with pytest.raises(grpc.aio.AioRpcError, match=words):
            await running.start("import-certificates", ImportArguments({"good": good, "bad": bad}))
    assert [each.csr for each in external_ca.pending_csrs(records)] == [request]
    await running.end((await running.start("import-certificates", ImportArguments({"good": good}))).id)
    assert (await request_certificate(running, request), external_ca.pending_csrs(records)) == (good, ())
    assert "must sign" in await request_certificate(running, csr_for(identity.new_key(), KUBELET))


async def test_csr_with_extra_names_is_never_exported(running: Running, outside: ExternalCA) -> None:
    for more in (replace(KUBELET, organizations=("system:masters",)), replace(KUBELET, dns_names=("bank.example",))):
        assert "names or key usages" in await request_certificate(running, csr_for(identity.new_key(), more))
    assert external_ca.pending_csrs(running.world.coordinator.records) == ()
    with pytest.raises(grpc.aio.AioRpcError, match="external CA: kubernetes"):
        await running.start("rotate", RotateArguments(("kubernetes",)))


def test_invalid_ca_files_are_rejected(tmp_path: Path) -> None:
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
