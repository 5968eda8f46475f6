"""The access table, and the CAs that issue client certificates."""

from pathlib import Path

import grpc
import pytest
from kubefort.errors import InvalidInput, KubefortError, Refused, Unavailable
from kubefort.model.hosts.status import Facts
from kubefort.pki import identity
from kubefort.pki.ca import CertificateAuthority
from kubefort.v1 import control_pb2, fleet_pb2
from kubefort_coordinator.core.api.access import ACCESS
from kubefort_coordinator.core.api.authorization import address_of, authorise, status_of
from kubefort_coordinator.core.pki.keystore import Pki, may_fetch
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import HostRecord, OperatorRecord
from kubefort_coordinator.core.state.store.sqlite import SqliteStore


def methods() -> set[str]:
    services = [
        *control_pb2.DESCRIPTOR.services_by_name.values(),
        *fleet_pb2.DESCRIPTOR.services_by_name.values(),
    ]
    return {f"/{service.full_name}/{method.name}" for service in services for method in service.methods}


@pytest.fixture
def records(tmp_path: Path) -> Records:
    return Records(SqliteStore(tmp_path / "db"))


@pytest.fixture
def ca(tmp_path: Path) -> CertificateAuthority:
    return Pki(tmp_path).ensure_fleet_ca()


def certificate(ca: CertificateAuthority, name: str, organization: str) -> str:
    return ca.sign(identity.new_csr(identity.new_key(), name), name, (organization,))


def test_every_method_has_a_row_and_only_enrolment_needs_no_certificate() -> None:
    assert set(ACCESS) == methods()
    assert [method for method, allowed in ACCESS.items() if allowed.token] == ["/kubefort.v1.EnrolmentService/Enrol"]


@pytest.mark.parametrize("method", sorted(ACCESS))
def test_each_method_allows_exactly_the_organizations_in_the_table(
    records: Records, ca: CertificateAuthority, method: str
) -> None:
    agent, operator = (certificate(ca, "x", each) for each in (identity.AGENTS, identity.OPERATORS))
    facts = Facts("x", "m", "192.0.2.1")
    records.put_host(HostRecord("x", "worker", "192.0.2.1", facts, 0, key_hashes=(identity.certificate_hash(agent),)))
    records.put_operator(OperatorRecord("x", (identity.certificate_hash(operator),)))
    for pem, organization in ((agent, identity.AGENTS), (operator, identity.OPERATORS)):
        if organization in ACCESS[method].organizations:
            assert authorise(method, pem, "a", records).name == "x"
        elif not ACCESS[method].token:
            with pytest.raises(Refused, match="may not call"):
                authorise(method, pem, "a", records)


def test_unknown_methods_callers_and_keys_are_refused(records: Records, ca: CertificateAuthority) -> None:
    pem = certificate(ca, "x", identity.AGENTS)
    with pytest.raises(Refused, match="access denied"):
        authorise("/kubefort.v1.Other/Call", pem, "a", records)
    with pytest.raises(Refused, match="unknown"):
        authorise("/kubefort.v1.FleetService/Connect", pem, "a", records)
    facts = Facts("x", "m", "192.0.2.1")
    records.put_host(HostRecord("x", "worker", "192.0.2.1", facts, 0, key_hashes=("sha256:another",)))
    with pytest.raises(Refused, match="replaced or revoked"):
        authorise("/kubefort.v1.FleetService/Connect", pem, "a", records)
    with pytest.raises(Refused, match="certificate is required"):
        authorise("/kubefort.v1.FleetService/Connect", "", "a", records)


@pytest.mark.parametrize(
    ("peer", "address"),
    [("unix-abstract:192.0.2.1_0f", "192.0.2.1"), ("unix-abstract:2001%3Adb8%3A%3A1_0f", "2001:db8::1")],
)
def test_address_is_parsed_from_a_grpc_peer(peer: str, address: str) -> None:
    assert address_of(peer) == address


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (InvalidInput("m", "h"), grpc.StatusCode.INVALID_ARGUMENT),
        (Refused("m", "h"), grpc.StatusCode.PERMISSION_DENIED),
        (Unavailable("m", "h"), grpc.StatusCode.UNAVAILABLE),
        (KubefortError("m", "h"), grpc.StatusCode.INTERNAL),
    ],
)
def test_error_status_includes_the_hint(error: KubefortError, code: grpc.StatusCode) -> None:
    assert status_of(error) == (code, "m\nh")


def test_worker_may_fetch_only_one_secret() -> None:
    assert may_fetch("worker", "pki/ca.crt")
    keys = ("pki/ca.key", "pki/etcd/ca.key", "pki/front-proxy-ca.key", "pki/sa.key")
    secrets = (*keys, "vip-key-1", "encryption-config")
    assert not any(may_fetch("worker", name) for name in secrets)
    assert all(may_fetch("control-plane", name) for name in secrets)
    assert not any(
        may_fetch("control-plane", name) for name in ("../pki/fleet-ca.key", "vip-key-/../../pki/fleet-ca.key")
    )


def test_cas_persist_and_a_key_without_a_certificate_is_kept(tmp_path: Path) -> None:
    pki, directory = Pki(tmp_path), tmp_path / "pki/cluster/etcd"
    pki.ensure_cluster_keys("ECDSA-P256")
    first = pki.cluster_ca("etcd")
    pki.ensure_cluster_keys("ECDSA-P256")
    assert pki.cluster_ca("etcd") == first
    (directory / "ca.crt").unlink()
    pki.ensure_cluster_keys("ECDSA-P256")
    again = pki.cluster_ca("etcd")
    assert again.key == first.key
    assert identity.certificate_hash(again.certificate) == identity.certificate_hash(first.certificate)
    assert (directory / "ca.key").stat().st_mode & 0o777 == 0o600


def test_only_the_public_key_is_taken_from_a_csr(ca: CertificateAuthority) -> None:
    from cryptography import x509

    key = identity.new_key("RSA-2048")
    request = identity.new_csr(key, "system:admin")
    signed = ca.sign(
        request, "node-1", ("o",), usages=("server",), dns_names=("node-1",), ip_addresses=("192.0.2.1", "2001:db8::1")
    )
    loaded = x509.load_pem_x509_certificate(signed.encode())
    assert loaded.subject.rfc4514_string() == "CN=node-1,O=o"
    names = loaded.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.DNSName) == ["node-1"]
    assert [str(each) for each in names.get_values_for_type(x509.IPAddress)] == ["192.0.2.1", "2001:db8::1"]
    loaded.verify_directly_issued_by(x509.load_pem_x509_certificate(ca.certificate.encode()))


def test_node_name_may_exceed_the_x509_common_name_limit(ca: CertificateAuthority) -> None:
    name = f"system:node:{'a' * 63}"
    assert ca.sign(identity.new_csr(identity.new_key(), name), name)


def test_malformed_csr_is_rejected(ca: CertificateAuthority) -> None:
    with pytest.raises(InvalidInput, match="invalid CSR"):
        ca.sign("nonsense", "x")
