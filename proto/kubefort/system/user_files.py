"""Read the files that people write. Each has a limit, which is checked before any work is done."""

from pathlib import Path
from typing import BinaryIO

from kubefort.errors import InvalidInput

MAX_KEY_BYTES = 256 * 1024
"""The limit of a file with a password, a token, keys or certificates."""


def read_bytes(path: Path, limit: int, hint: str = "check the path and its permissions") -> bytes:
    """Return a file as it is. Raises InvalidInput if it has over `limit` bytes or, with `hint`, if it is unreadable."""
    try:
        with path.open("rb") as stream:
            return read_stream(stream, limit, str(path))
    except OSError as error:
        raise InvalidInput(f"cannot read {path}: {error.strerror}", hint) from error


def read_stream(stream: BinaryIO, limit: int, name: str) -> bytes:
    """Return the rest of a stream. Raises InvalidInput as soon as that is more than `limit` bytes."""
    content = stream.read(limit + 1)
    require_within(len(content), limit, name)
    return content


def require_within(size: int, limit: int, name: str) -> None:
    """Raise InvalidInput if `size` is more than `limit`, both in bytes."""
    if size > limit:
        raise InvalidInput(
            f"{name} is larger than the limit of {format_limit(limit)}", "check that it is the right file"
        )


def format_limit(limit: int) -> str:
    """Return a limit as the documentation states it, such as "256 KiB"."""
    return f"{limit >> 20} MiB" if limit % (1 << 20) == 0 else f"{limit / 1024:g} KiB"


def read_text(path: Path, limit: int = MAX_KEY_BYTES, hint: str = "check the path and its permissions") -> str:
    """Return the text of a file without a byte order mark. Raises InvalidInput like `read_bytes` and `decode`."""
    return decode(read_bytes(path, limit, hint), str(path))


def decode(content: bytes, name: str) -> str:
    """Return UTF-8 text without a byte order mark. Raises InvalidInput for anything else."""
    hint = "save it as UTF-8; in PowerShell, use `Set-Content -Encoding utf8`"
    try:
        text = content.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        raise InvalidInput(f"{name} is not UTF-8 text (byte {error.start})", hint) from error
    if "\0" in text:  # ASCII letters in UTF-16 without a byte order mark are valid UTF-8
        raise InvalidInput(f"{name} is not UTF-8 text: it has a null byte", hint)
    return text
