"""Read the operator's public keys, and describe the signature of a bundle or a release."""

from collections.abc import Iterable
from pathlib import Path

from kubefort.errors import InvalidInput
from kubefort.system import signatures


def public_keys(paths: Iterable[Path]) -> list[str]:
    """Return the keys in these files. Raises InvalidInput if one is not a supported public key."""
    keys = []
    for path in paths:
        key = _read(path).decode(errors="replace")
        try:
            signatures.public_key(key)  # parsed only to validate it
        except InvalidInput as error:
            hint = "to get the public key from a private key, run `openssl pkey -in FILE -pubout`"
            raise InvalidInput(f"{path}: {error.message}", hint) from error
        keys.append(key)
    return keys


def describe(signer: str) -> str:
    """Say which key made the signature. `signer` is empty if no signature was checked."""
    return f"signed with the key {signer}" if signer else "no signature was checked (pass --key)"


def _read(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            return file.read(signatures.MAX_KEY_BYTES + 1)
    except OSError as error:
        raise InvalidInput(f"cannot read the key {path}: {error.strerror}") from error
