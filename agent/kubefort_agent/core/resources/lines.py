"""Configuration files that several resources share, with one line for each resource."""

from pathlib import Path

from kubefort.system.files import text_or_empty

from kubefort_agent.core.resources.file import write_generated
from kubefort_agent.system import Host, header

# Do not reword: the agent looks for this exact text in the files that it wrote.
HEADER = "# Written by kubefort-agent."


def _lines(path: Path) -> list[str]:
    return text_or_empty(path, FileNotFoundError).splitlines()


def has_line(path: Path, line: str) -> bool:
    return line in _lines(path)


def add_line(host: Host, path: Path, line: str, first_word: str) -> None:
    """Add `line` to the file. It replaces any line that begins with `first_word`."""
    header_lines = (HEADER, *header.of(path).decode().splitlines())
    lines = [line]
    for old_line in _lines(host.path(path)):
        is_replaced = old_line == line or old_line.startswith(f"{first_word} ")
        if old_line and old_line not in header_lines and not is_replaced:
            lines.append(old_line)
    text = "\n".join([HEADER, *sorted(lines)]) + "\n"
    write_generated(host, path, text.encode())
