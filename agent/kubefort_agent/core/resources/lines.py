"""Configuration files that several resources share, with one line for each resource."""

from __future__ import annotations

from pathlib import Path

from kubefort.system.files import text_or_empty

# Do not reword: the agent looks for this exact text in the files that it wrote.
HEADER = "# Written by kubefort-agent."


def _lines(path: Path) -> list[str]:
    return text_or_empty(path, FileNotFoundError).splitlines()


def has_line(path: Path, line: str) -> bool:
    return line in _lines(path)


def with_line(path: Path, line: str, start: str) -> str:
    """Return the file's text with `line` added, replacing any line whose first word is `start`."""
    others = [old for old in _lines(path) if old and old != HEADER and old != line and not old.startswith(start + " ")]
    return "\n".join([HEADER, *sorted([*others, line])]) + "\n"
