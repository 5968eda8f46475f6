"""Read the operator's public keys, and describe the signature of a bundle or a release."""

from collections.abc import Iterable
from pathlib import Path

from kubefort.errors import InvalidInput
from kubefort.system import signatures, user_files


def public_keys(paths: Iterable[Path]) -> list[str]:
    """Return the keys in these files. Raises InvalidInput if one is not a supported public key."""
    keys = []
    for path in paths:
        key = user_files.read_text(path, signatures.MAX_KEY_BYTES)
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
