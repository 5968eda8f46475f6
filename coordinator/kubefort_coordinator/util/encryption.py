"""Files at rest: packed with gzip, then encrypted in age's format (https://age-encryption.org/v1).

So nobody depends on us to read them: `age --decrypt --identity KEY FILE | gunzip`.
"""

from __future__ import annotations

import io
import os
import zlib
from pathlib import Path
from typing import BinaryIO

import pyrage
from kubefort.errors import InvalidInput, KubefortError

_GZIP = 16 + zlib.MAX_WBITS
MAGIC = b"age-encryption.org/v1"
"""What such a file begins with."""
TRIES = 10
"""age refuses a passphrase that it would take long to check, by how fast the machine is at that moment."""
_PIECE = 256 << 10


def new_key() -> str:
    """A private key, AGE-SECRET-KEY-1..."""
    return str(pyrage.x25519.Identity.generate())


def public_key(key: str) -> str:
    """The public key, age1..., of a private one."""
    return str(pyrage.x25519.Identity.from_str(key.strip()).to_public())


def encrypt_file(source: Path, target: Path, key: str) -> None:
    """Write `source` into `target`, durably, so that only `key` opens it. Blocks; other threads go on."""
    recipient = pyrage.x25519.Identity.from_str(key.strip()).to_public()
    with source.open("rb") as reader, target.open("wb") as writer:
        os.fchmod(writer.fileno(), 0o600)
        pyrage.encrypt_io(io.BufferedReader(_Packed(reader), _PIECE), writer, [recipient])
        writer.flush()
        os.fsync(writer.fileno())


def decrypt_file(source: Path, target: Path, key: str) -> None:
    """The other way round; raises KubefortError where the file is damaged, or was sealed with another key. Blocks."""
    identity = pyrage.x25519.Identity.from_str(key.strip())
    with source.open("rb") as reader, target.open("wb") as writer:
        os.fchmod(writer.fileno(), 0o600)
        try:
            pyrage.decrypt_io(reader, _Unpacking(writer), [identity])
        except (pyrage.DecryptError, OSError, zlib.error) as error:
            raise KubefortError(
                f"{source} cannot be decrypted: {error}",
                "it is damaged, or was encrypted by another coordinator: take another copy",
            ) from error


def encrypt(content: bytes, secret: str) -> bytes:
    """What is small, for whoever knows `secret`: a passphrase, or the holder of the key of age1..."""
    if not secret.startswith("age1"):
        return bytes(pyrage.passphrase.encrypt(content, secret))
    try:
        recipient = pyrage.x25519.Recipient.from_str(secret)
    except pyrage.RecipientError as error:
        raise InvalidInput(f"{secret} is no public key of age's: {error}", "make a pair with `age-keygen`") from error
    return bytes(pyrage.encrypt(content, [recipient]))


def decrypt(content: bytes, secret: str) -> bytes:
    """The other way round; `secret` is the passphrase, or the private key AGE-SECRET-KEY-1... Raises InvalidInput."""
    tries = 1 if secret.startswith("AGE-SECRET-KEY-") else TRIES
    while True:
        tries -= 1
        try:
            if secret.startswith("AGE-SECRET-KEY-"):
                return bytes(pyrage.decrypt(content, [pyrage.x25519.Identity.from_str(secret)]))
            return bytes(pyrage.passphrase.decrypt(content, secret))
        except (pyrage.DecryptError, pyrage.IdentityError) as error:
            if tries and "xcessive work" in str(error):
                continue
            raise InvalidInput(
                f"the backup cannot be decrypted: {error}",
                "give the passphrase that it was made with, or the private key that belongs to its public one",
            ) from error


class _Packed(io.RawIOBase):
    """Reads what a file holds, compressed."""

    def __init__(self, source: BinaryIO) -> None:
        self._source, self._packer = source, zlib.compressobj(1, wbits=_GZIP)
        self._left, self._ended = memoryview(b""), False

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]
        while not self._left and not self._ended:
            piece = self._source.read(_PIECE)
            self._ended = not piece
            self._left = memoryview(self._packer.compress(piece) if piece else self._packer.flush())
        size = min(len(buffer), len(self._left))
        buffer[:size], self._left = self._left[:size], self._left[size:]
        return size


class _Unpacking(io.BufferedIOBase):
    """Writes into a file what it is given, uncompressed."""

    def __init__(self, target: BinaryIO) -> None:
        self._target, self._unpacker = target, zlib.decompressobj(_GZIP)

    def writable(self) -> bool:
        return True

    def write(self, piece: bytes) -> int:  # type: ignore[override]
        self._target.write(self._unpacker.decompress(piece))
        return len(piece)
