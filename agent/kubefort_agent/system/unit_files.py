"""Read a service's unit file and drop-ins as systemd does (systemd.unit, systemd.exec and systemd.service)."""

from __future__ import annotations

import glob
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from kubefort_agent.system.config_edits import local

MAX_BYTES = 1 << 20
_DIRECTORIES = ("/etc", "/run", "/usr/local/lib", "/usr/lib", "/lib")
_ASSIGNMENT = re.compile(
    r"""^[ \t]*(\w+)[ \t]*=[ \t]*(?:"((?:\\.|[^"\\])*)"|'([^']*)'|((?:\\.|[^\n])*))""", re.M | re.S
)


class Line(NamedTuple):
    """A setting in the file `path`."""

    path: str
    key: str
    value: str


def read(root: Path, path: Path | str) -> str:
    """Return the first MAX_BYTES of a regular file, or "" if it is not one or cannot be read."""
    try:
        if not (file := local(root, str(path))).is_file():
            return ""
        with file.open("rb") as stream:
            return stream.read(MAX_BYTES).decode(errors="replace")
    except OSError:
        return ""


def texts(unit: str, root: Path) -> dict[str, str]:
    """Return the paths and texts of the unit file and its drop-ins, in the order in which systemd reads them."""
    units = [f"{directory}/systemd/system/{unit}" for directory in _DIRECTORIES]
    drop_ins = {
        path.name: f"{each}.d/{path.name}" for each in reversed(units) for path in root.glob(f"{each[1:]}.d/*.conf")
    }
    paths = [*[each for each in units if local(root, each).is_file()][:1], *map(drop_ins.__getitem__, sorted(drop_ins))]
    return {path: read(root, path) for path in paths if local(root, path).is_file()}


def lines(files: Mapping[str, str]) -> Iterator[Line]:
    """Yield the settings of these files in order."""
    for path, text in files.items():
        joined = re.sub(r"(?m)^[ \t]*[#;].*\n?", "", text).replace("\\\n", " ")
        for key, value in re.findall(r"(?m)^[ \t]*([\w-]+)[ \t]*=(.*)", joined):
            yield Line(path, key, value.strip())


def values(settings: Sequence[Line], key: str) -> list[Line]:
    """Return the lines of a list setting that count. An empty value resets the list."""
    found: list[Line] = []
    for each in settings:
        if each.key == key:
            found = [*found, each] if each.value else []
    return found


def matching(line: Line, root: Path) -> list[str]:
    """Return the existing files that an EnvironmentFile setting names."""
    return [f"/{name}" for name in sorted(glob.glob(line.value.removeprefix("-").lstrip("/"), root_dir=root))]


def environment(settings: Sequence[Line], root: Path, instead: Mapping[str, str] | None = None) -> dict[str, str]:
    """Return the variables that the settings give a service. `instead` has other texts for some environment files."""
    pairs = (word.partition("=") for each in values(settings, "Environment") for word in split(each.value))
    found = {name: value for name, _, value in pairs}
    for each in values(settings, "EnvironmentFile"):
        pattern = each.value.removeprefix("-")
        given = instead or {}
        for text in [given[pattern]] if pattern in given else [read(root, path) for path in matching(each, root)]:
            for name, double, single, bare in _ASSIGNMENT.findall(text):
                escaped = (double or bare.strip()).replace("\\\n", "")
                found[name] = single or re.sub(r'\\(["\\`$])' if double else r"\\(.)", r"\1", escaped)
    return found


def command(settings: Sequence[Line], variables: Mapping[str, str]) -> list[str]:
    """Return the words of ExecStart with its variables expanded. Specifiers such as %H stay."""
    words = []
    for word in (word for each in values(settings, "ExecStart")[-1:] for word in split(each.value.lstrip("-:+!"))):
        if re.fullmatch(r"\$\w+", word):
            words += split(variables.get(word[1:], ""))
        else:
            words.append(re.sub(r"\$\{(\w+)\}", lambda found: variables.get(found[1], ""), word))
    return words


def split(text: str) -> list[str]:
    """Split into words, which may be quoted. Like systemd, accept a quote that is not closed."""
    try:
        return shlex.split(text)
    except ValueError:
        return text.split()
