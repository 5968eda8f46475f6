"""Secrets to plant, the forms in which they can leak, and a search for them in a support bundle."""

import base64
import hashlib
import json
import tarfile
from collections.abc import Iterable
from pathlib import Path
from urllib.parse import quote


def secret(name: str, length: int = 20) -> str:
    """Return a password that no pattern recognizes, with characters that each encoding escapes."""
    digest = hashlib.sha256(name.encode()).hexdigest()
    return f"{digest[: length - 8]}&Z/{digest[-5:]}"


def forms(value: bytes) -> list[str]:
    """Return a value as text, escaped, in hexadecimal, and in base64 at each alignment."""
    found = [value.hex(), *(base64.b64encode(b"xy"[:offset] + value + b"!").decode() for offset in range(3))]
    if value.isascii():
        text = value.decode()
        found += [text, quote(text, safe=""), json.dumps(text)[1:-1].replace("&", "\\u0026")]
    return found


def read(archive: Path) -> dict[str, str]:
    """Return the files of a support bundle by their path below its top directory."""
    with tarfile.open(archive) as tar:
        assert all(each.isfile() and each.mode == 0o600 for each in tar)
        return {each.name.partition("/")[2]: file.read().decode() for each in tar if (file := tar.extractfile(each))}


def leaks(files: dict[str, str], values: Iterable[bytes]) -> list[tuple[str, str]]:
    """Return the files that have the start or the end of a value in any form, and that piece."""
    pieces = {piece for value in values for form in forms(value) for piece in (form[4:20], form[-20:-4])}
    return [(name, piece) for name, text in files.items() for piece in pieces if len(piece) >= 8 and piece in text]
