"""Encryption at rest: files are compressed with gzip, then encrypted with age (https://age-encryption.org/v1).

They can be read without Kubefort: `age --decrypt --identity KEY FILE | gunzip`.
"""

import io
import os
import zlib
from pathlib import Path
from typing import IO, BinaryIO, cast

import pyrage
from kubefort.errors import InvalidInput, KubefortError
from kubefort.system import files

_GZIP = 16 + zlib.MAX_WBITS
TRIES = 10
"""Decryption attempts. age rejects a passphrase that looks too slow to check, which depends on the current load."""
_CHUNK = 256 << 10
_PRIVATE_KEY_PREFIX = "AGE-SECRET-KEY-"
_PUBLIC_KEY_PREFIX = "age1"


def new_key() -> str:
    """Generate a private key (AGE-SECRET-KEY-1...)."""
    return str(pyrage.x25519.Identity.generate())


def public_key(key: str) -> str:
    """Return the public key (age1...) of a private key."""
    return str(pyrage.x25519.Identity.from_str(key.strip()).to_public())


def _identities(key: str) -> list[pyrage.x25519.Identity]:
    return [pyrage.x25519.Identity.from_str(line) for line in key.split()]


def encrypt_file(source: Path, target: Path, key: str) -> None:
    """Compress and encrypt `source` into `target` for the first key in `key`, and sync it. Blocks this thread."""
    recipient = _identities(key)[0].to_public()
    with source.open("rb") as reader, files.open_large(target) as writer:
        os.fchmod(writer.fileno(), 0o600)
        pyrage.encrypt_io(io.BufferedReader(_CompressingReader(reader), _CHUNK), writer, [recipient])
        writer.flush()
        os.fsync(writer.fileno())


def decrypt_file(source: Path, target: Path, key: str) -> None:
    """Reverse `encrypt_file`. Blocks. Raises KubefortError if the file is damaged or was encrypted for another key."""
    identities = _identities(key)
    with source.open("rb") as reader, files.open_large(target) as writer:
        os.fchmod(writer.fileno(), 0o600)
        try:
            pyrage.decrypt_io(reader, _DecompressingWriter(writer), identities)
        except (pyrage.DecryptError, OSError, zlib.error) as error:
            raise KubefortError(
                f"cannot decrypt {source}: {error}",
                "the file is damaged, is from another cluster, or has a key that is newer than the restored backup; "
                "use another copy, or restore a newer backup",
            ) from error


def is_encrypted_for(reader: IO[bytes], key: str) -> bool:
    """Return whether a stream is intact, and one of the private keys in `key` decrypts it. Blocks."""
    with open(os.devnull, "wb") as discarded:
        try:
            pyrage.decrypt_io(cast("io.BufferedIOBase", reader), discarded, _identities(key))
        except pyrage.DecryptError, OSError:
            return False
    return True


def is_passphrase(secret: str) -> bool:
    """Return whether `secret` is a passphrase, and not an age key."""
    return not secret.startswith((_PRIVATE_KEY_PREFIX, _PUBLIC_KEY_PREFIX))


def encrypt(content: bytes, secret: str) -> bytes:
    """Encrypt `content` in memory. `secret` is a passphrase or age public keys (age1...) separated by spaces."""
    if secret.startswith(_PRIVATE_KEY_PREFIX):  # `decrypt` would not take it for a passphrase
        raise InvalidInput("the passphrase is an age private key", "pass its public key with --recipient")
    if not secret.startswith(_PUBLIC_KEY_PREFIX):
        return bytes(pyrage.passphrase.encrypt(content, secret))
    try:
        recipients = [pyrage.x25519.Recipient.from_str(key) for key in secret.split()]
    except pyrage.RecipientError as error:
        # The secret is not quoted, because it may be a passphrase that starts like a key.
        hint = f"create one with `age-keygen`; a passphrase must not start with {_PUBLIC_KEY_PREFIX}"
        raise InvalidInput(f"a recipient is not an age public key: {error}", hint) from error
    return bytes(pyrage.encrypt(content, recipients))


def decrypt(content: bytes, secret: str) -> bytes:
    """Reverse `encrypt` with the passphrase or private keys (AGE-SECRET-KEY-1...). Raises InvalidInput."""
    try:
        if secret.startswith(_PRIVATE_KEY_PREFIX):
            return bytes(pyrage.decrypt(content, _identities(secret)))
        return _decrypt_with_passphrase(content, secret)
    except (pyrage.DecryptError, pyrage.IdentityError) as error:
        raise InvalidInput(
            f"cannot decrypt the backup: {error}",
            "provide the backup's passphrase, or pass --identity with the private key for its age public key",
        ) from error


def _decrypt_with_passphrase(content: bytes, passphrase: str) -> bytes:
    """Decrypt `content`, with up to TRIES attempts while age finds the passphrase too slow to check."""
    for _ in range(TRIES - 1):
        try:
            return bytes(pyrage.passphrase.decrypt(content, passphrase))
        except pyrage.DecryptError as error:
            if "excessive work" not in str(error).lower():
                raise
    return bytes(pyrage.passphrase.decrypt(content, passphrase))


class _CompressingReader(io.RawIOBase):
    """A stream that reads a file and returns its content compressed."""

    def __init__(self, source: BinaryIO) -> None:
        self._source = source
        self._compressor = zlib.compressobj(1, wbits=_GZIP)
        self._pending = memoryview(b"")
        self._ended = False

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]
        while not self._pending and not self._ended:
            chunk = self._source.read(_CHUNK)
            if chunk:
                self._pending = memoryview(self._compressor.compress(chunk))  # empty while zlib buffers
            else:
                self._ended = True
                self._pending = memoryview(self._compressor.flush())
        size = min(len(buffer), len(self._pending))
        buffer[:size] = self._pending[:size]
        self._pending = self._pending[size:]
        return size


class _DecompressingWriter(io.BufferedIOBase):
    """A stream that decompresses its input and writes it to a file."""

    def __init__(self, target: BinaryIO) -> None:
        self._target = target
        self._decompressor = zlib.decompressobj(_GZIP)

    def writable(self) -> bool:
        return True

    def write(self, chunk: bytes) -> int:  # type: ignore[override]
        self._target.write(self._decompressor.decompress(chunk))
        return len(chunk)
