"""Client certificates on disk, CA certificate hashes, and gRPC error conversion."""

import datetime
import socket
from pathlib import Path
from types import SimpleNamespace

import grpc
import grpc.aio
import pytest
from kubefort.errors import InvalidInput, KubefortError, Refused, Unavailable
from kubefort.pki import identity
from kubefort.pki.identity import Identity
from kubefort_coordinator.core.pki.keystore import Pki


@pytest.mark.parametrize("algorithm", ["ECDSA-P256", "RSA-2048"])
def test_identity_round_trips_through_disk(tmp_path: Path, algorithm: str) -> None:
    key = identity.new_key(algorithm)
    fleet = Pki(tmp_path / "pki").ensure_fleet_ca()
    certificate = fleet.sign(identity.new_csr(key, "anything"), "node-1", (identity.AGENTS,))
    saved = Identity(key, certificate, fleet.certificate)
    saved.save(tmp_path / "identity")
    assert Identity.load(tmp_path / "identity") == saved
    assert {path.stat().st_mode & 0o777 for path in (tmp_path / "identity").iterdir()} == {0o600}
    assert saved.common_name == "node-1"
    remaining = saved.expires - datetime.datetime.now(datetime.UTC)
    assert datetime.timedelta(days=364) < remaining <= datetime.timedelta(days=365)


def test_missing_certificate_error_suggests_join(tmp_path: Path) -> None:
    with pytest.raises(Unavailable, match=str(tmp_path)) as caught:
        Identity.load(tmp_path)
    assert "kfctl join" in caught.value.hint


def test_certificate_hash_depends_only_on_the_public_key(tmp_path: Path) -> None:
    """As in kubeadm, the hash covers only the public key, so it survives a renewal with the same key."""
    fleet = Pki(tmp_path).ensure_fleet_ca()
    (tmp_path / "pki/fleet-ca.crt").unlink()
    again = Pki(tmp_path).ensure_fleet_ca()
    assert again.certificate != fleet.certificate
    assert identity.certificate_hash(again.certificate) == identity.certificate_hash(fleet.certificate)
    assert len(identity.certificate_hash(fleet.certificate)) == len("sha256:") + 64


@pytest.mark.parametrize("name", ["pki/ca.key", "pki/ca.crt", "pki/sa.key", "encryption-config"])
def test_lost_secret_is_not_regenerated(tmp_path: Path, name: str) -> None:
    pki = Pki(tmp_path)
    pki.ensure_cluster_keys("ECDSA-P256")
    lost = next(path for path in tmp_path.rglob(Path(name).name) if "etcd" not in path.parts)
    lost.unlink()
    with pytest.raises(KubefortError, match=f"{lost} is missing") as caught:
        pki.secret(name)
    assert "/var/lib/kubefort/secrets" in caught.value.hint
    assert not lost.exists()


def test_second_setup_does_not_replace_a_lost_ca_key(tmp_path: Path) -> None:
    Pki(tmp_path).ensure_fleet_ca()
    (tmp_path / "pki/fleet-ca.key").unlink()
    with pytest.raises(KubefortError, match=r"fleet-ca\.key is missing"):
        Pki(tmp_path).ensure_fleet_ca()


def test_unknown_algorithms_and_damaged_certificates_are_invalid() -> None:
    with pytest.raises(InvalidInput, match="not one of"):
        identity.new_key("DSA")
    with pytest.raises(InvalidInput, match="not a certificate"):
        identity.certificate_hash("nonsense")


def test_fetch_ca_raises_unavailable_if_nothing_listens() -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        with pytest.raises(Unavailable, match=address):
            identity.fetch_ca(address, "sha256:0", 2.0)


def test_wrong_clock_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ca = identity.load_certificate(Pki(tmp_path).ensure_fleet_ca().certificate)
    moment = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=366 * 11)
    clock = SimpleNamespace(datetime=SimpleNamespace(now=lambda _: moment), UTC=datetime.UTC)
    monkeypatch.setattr(identity, "datetime", clock)
    with pytest.raises(Refused, match=f"clock .*{moment:%Y-%m-%d}"):
        identity._check_time([ca])


@pytest.mark.parametrize(
    ("code", "kind"),
    [
        (grpc.StatusCode.INVALID_ARGUMENT, InvalidInput),
        (grpc.StatusCode.PERMISSION_DENIED, Refused),
        (grpc.StatusCode.UNAVAILABLE, Unavailable),
        (grpc.StatusCode.DEADLINE_EXCEEDED, Unavailable),
        (grpc.StatusCode.INTERNAL, KubefortError),
    ],
)
def test_grpc_error_keeps_type_message_and_hint(code: grpc.StatusCode, kind: type[KubefortError]) -> None:
    nothing = grpc.aio.Metadata()
    error = identity.as_error(grpc.aio.AioRpcError(code, nothing, nothing, details="it is so\ndo this"))
    assert type(error) is kind
    assert (error.message, error.hint) == ("it is so", "do this")
