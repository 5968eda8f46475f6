"""Read the operator's keys, and sign a bundle's manifest or a release's SHA256SUMS."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from pathlib import Path

import click
from kubefort.errors import InvalidInput, KubefortError
from kubefort.system import files, signatures
from kubefort.system.signatures import SignedFile

PASSWORD_VARIABLE = "KUBEFORT_KEY_PASSWORD"  # noqa: S105


def public_keys(paths: Iterable[Path]) -> list[str]:
    """Return the keys in these files. Raises InvalidInput if one is not a supported public key."""
    keys = []
    for path in paths:
        keys.append(_read(path).decode(errors="replace"))
        try:
            signatures.public_key(keys[-1])
        except InvalidInput as error:
            hint = "to get the public key from a private key, run `openssl pkey -in FILE -pubout`"
            raise InvalidInput(f"{path}: {error.message}", hint) from error
    return keys


def sign(file: SignedFile, key: Path, *, dry_run: bool) -> str:
    """Write the signature of a file next to it, and return the key's fingerprint. Raises InvalidInput for a bad key."""
    pem = _read(key)
    is_encrypted = b"BEGIN ENCRYPTED PRIVATE KEY" in pem or b"Proc-Type: 4,ENCRYPTED" in pem
    signature, public = signatures.sign(file.content, pem, _password(key) if is_encrypted else None)
    target = file.path.with_name(file.path.name + signatures.SUFFIX)
    try:
        if not dry_run:
            files.write(target, signature)
    except OSError as error:
        raise KubefortError(f"cannot write {target}: {error.strerror}") from error
    return signatures.fingerprint(public)


def describe(signer: str) -> str:
    """Say what was learned about the signature."""
    return f"signed with the key {signer}" if signer else "no signature was checked (pass --key)"


def _password(key: Path) -> bytes:
    if PASSWORD_VARIABLE in os.environ:
        return os.fsencode(os.environ[PASSWORD_VARIABLE])
    if not sys.stdin.isatty():
        raise InvalidInput(f"{key} is encrypted", f"set {PASSWORD_VARIABLE}, or run the command in a terminal")
    return os.fsencode(click.prompt(f"Password for {key}", hide_input=True, err=True))


def _read(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            return file.read(signatures.MAX_KEY_BYTES + 1)
    except OSError as error:
        raise InvalidInput(f"cannot read the key {path}: {error.strerror}") from error
