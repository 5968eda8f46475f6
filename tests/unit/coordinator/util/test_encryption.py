"""What is sealed comes back the same, whatever it is, and only with its key."""

from __future__ import annotations

import gzip
import tempfile
from pathlib import Path

import pyrage
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from kubefort.errors import InvalidInput, KubefortError
from kubefort_coordinator.util import encryption

KEY = encryption.new_key()


@given(st.binary(max_size=2000), st.integers(1, 700))
@settings(max_examples=30, deadline=None)
def test_it_comes_back_the_same(piece: bytes, times: int) -> None:
    with tempfile.TemporaryDirectory() as directory:
        plain, sealed, back = (Path(directory) / name for name in ("plain", "sealed", "back"))
        plain.write_bytes(piece * times)
        encryption.encrypt_file(plain, sealed, KEY)
        encryption.decrypt_file(sealed, back, KEY)
        assert back.read_bytes() == piece * times


def test_age_and_gunzip_read_it_without_us(tmp_path: Path) -> None:
    (tmp_path / "plain").write_bytes(b"etcd" * 1000)
    encryption.encrypt_file(tmp_path / "plain", tmp_path / "sealed", KEY)
    opened = pyrage.decrypt((tmp_path / "sealed").read_bytes(), [pyrage.x25519.Identity.from_str(KEY)])
    assert gzip.decompress(opened) == b"etcd" * 1000
    assert (tmp_path / "sealed").stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("how", ["another key", "cut", "changed"])
def test_what_is_not_whole_is_refused(tmp_path: Path, how: str) -> None:
    (tmp_path / "plain").write_bytes(bytes(range(256)) * 1000)
    encryption.encrypt_file(tmp_path / "plain", tmp_path / "sealed", KEY)
    content = (tmp_path / "sealed").read_bytes()
    if how == "cut":
        (tmp_path / "sealed").write_bytes(content[:-20])
    elif how == "changed":
        (tmp_path / "sealed").write_bytes(content[:-20] + bytes([content[-20] ^ 1]) + content[-19:])
    with pytest.raises(KubefortError, match="cannot be decrypted"):
        encryption.decrypt_file(
            tmp_path / "sealed", tmp_path / "back", encryption.new_key() if how == "another key" else KEY
        )


def test_a_passphrase_opens_what_it_locked() -> None:
    locked = encryption.encrypt(b"record", "correct horse")
    assert encryption.decrypt(locked, "correct horse") == b"record"


def test_only_the_private_key_opens_what_its_public_one_locked() -> None:
    locked = encryption.encrypt(b"record", encryption.public_key(KEY))
    assert encryption.decrypt(locked, KEY) == b"record"
    with pytest.raises(InvalidInput, match="cannot be decrypted"):
        encryption.decrypt(locked, encryption.new_key())
    with pytest.raises(InvalidInput, match="is no public key"):
        encryption.encrypt(b"record", "age1nonsense")
