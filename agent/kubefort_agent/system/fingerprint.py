"""Detect file changes without reading the file."""

from pathlib import Path


def fingerprint(path: Path) -> tuple[int, ...] | None:
    """Return a value that changes with the file's content, mode or owner, or None if the file does not exist."""
    try:
        stat = path.stat()
    except OSError:
        return None
    return stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns, stat.st_mode
