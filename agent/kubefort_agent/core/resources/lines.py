"""Configuration files that several resources share, with one line for each resource."""

from pathlib import Path

from kubefort.system.files import text_or_empty

# Do not reword: the agent looks for this exact text in the files that it wrote.
HEADER = "# Written by kubefort-agent."


def _lines(path: Path) -> list[str]:
    return text_or_empty(path, FileNotFoundError).splitlines()


def has_line(path: Path, line: str) -> bool:
    return line in _lines(path)


def with_line(path: Path, line: str, first_word: str) -> str:
    """Return the file's text with `line` added. It replaces any line that begins with `first_word`."""
    lines = [line]
    for old_line in _lines(path):
        is_replaced = old_line == line or old_line.startswith(f"{first_word} ")
        if old_line and old_line != HEADER and not is_replaced:
            lines.append(old_line)
    return "\n".join([HEADER, *sorted(lines)]) + "\n"
