"""Test that encrypted data round-trips, and only with the right key."""

import gzip
import tempfile
from pathlib import Path

import pyrage
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from kubefort.errors import InvalidInput, KubefortError
from kubefort_coordinator.core.util import encryption

KEY = encryption.new_key()


@given(st.binary(max_size=2000), st.integers(1, 700))
@settings(max_examples=30, deadline=None)
def test_file_round_trips(piece: bytes, times: int) -> None:
    with tempfile.TemporaryDirectory() as directory:
        plain, encrypted, decrypted = (Path(directory) / name for name in ("plain", "encrypted", "decrypted"))
        plain.write_bytes(piece * times)
        encryption.encrypt_file(plain, encrypted, KEY)
        encryption.decrypt_file(encrypted, decrypted, KEY)
        assert decrypted.read_bytes() == piece * times


def test_file_is_readable_with_age_and_gunzip(tmp_path: Path) -> None:
    (tmp_path / "plain").write_bytes(b"etcd" * 1000)
    encryption.encrypt_file(tmp_path / "plain", tmp_path / "encrypted", KEY)
    opened = pyrage.decrypt((tmp_path / "encrypted").read_bytes(), [pyrage.x25519.Identity.from_str(KEY)])
    assert gzip.decompress(opened) == b"etcd" * 1000
    assert (tmp_path / "encrypted").stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("how", ["another key", "cut", "changed"])
def test_wrong_key_or_damaged_file_is_refused(tmp_path: Path, how: str) -> None:
    (tmp_path / "plain").write_bytes(bytes(range(256)) * 1000)
    encryption.encrypt_file(tmp_path / "plain", tmp_path / "encrypted", KEY)
    content = (tmp_path / "encrypted").read_bytes()
    if how == "cut":
        (tmp_path / "encrypted").write_bytes(content[:-20])
    elif how == "changed":
        (tmp_path / "encrypted").write_bytes(content[:-20] + bytes([content[-20] ^ 1]) + content[-19:])
    with pytest.raises(KubefortError, match="cannot decrypt"):
        encryption.decrypt_file(
            tmp_path / "encrypted", tmp_path / "decrypted", encryption.new_key() if how == "another key" else KEY
        )


def test_passphrase_round_trips() -> None:
    encrypted = encryption.encrypt(b"record", "correct horse")
    assert encryption.decrypt(encrypted, "correct horse") == b"record"


def test_only_the_matching_private_key_decrypts() -> None:
    encrypted = encryption.encrypt(b"record", encryption.public_key(KEY))
    assert encryption.decrypt(encrypted, KEY) == b"record"
    assert encryption.decrypt(encrypted, f"{encryption.new_key()} {KEY}") == b"record"
    with pytest.raises(InvalidInput, match="private key"):
        encryption.encrypt(b"record", KEY)
    with pytest.raises(InvalidInput, match="cannot decrypt"):
        encryption.decrypt(encrypted, encryption.new_key())
    with pytest.raises(InvalidInput, match="not an age public key"):
        encryption.encrypt(b"record", "age1nonsense")
