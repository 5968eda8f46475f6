"""Read a service's unit file and drop-ins as systemd does (systemd.unit, systemd.exec and systemd.service)."""

import glob
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from kubefort.system import file_status

from kubefort_agent.system.config_edits import local

MAX_BYTES = 1 << 20
_DIRECTORIES = ("/etc", "/run", "/usr/local/lib", "/usr/lib", "/lib")
_ASSIGNMENT = re.compile(
    r"""^[ \t]*(\w+)[ \t]*=[ \t]*(?:"((?:\\.|[^"\\])*)"|'([^']*)'|((?:\\.|[^\n])*))""", re.M | re.S
)
"""A variable in an environment file. The groups are its name, and its value in double, single or no quotes."""


class Line(NamedTuple):
    """A setting in the file `path`."""

    path: str
    key: str
    value: str


def read(root: Path, path: Path | str) -> str:
    """Return the first MAX_BYTES of a regular file, or "" if it is not one or cannot be read."""
    try:
        if not file_status.is_file(file := local(root, str(path))):
            return ""
        with file.open("rb") as stream:
            return stream.read(MAX_BYTES).decode(errors="replace")
    except OSError:
        return ""


def texts(unit: str, root: Path) -> dict[str, str]:
    """Return the paths and texts of the unit file and its drop-ins, in the order in which systemd reads them."""
    unit_paths = [f"{directory}/systemd/system/{unit}" for directory in _DIRECTORIES]
    # A file in an earlier directory hides those of the same name in later ones.
    existing = [path for path in unit_paths if file_status.is_file(local(root, path))]
    drop_ins: dict[str, str] = {}
    for unit_path in unit_paths:
        for name in glob.glob("*.conf", root_dir=f"{root}/{unit_path}.d", include_hidden=True):
            drop_ins.setdefault(name, f"{unit_path}.d/{name}")
    paths = existing[:1] + [drop_ins[name] for name in sorted(drop_ins)]
    return {path: read(root, path) for path in paths if file_status.is_file(local(root, path))}


def lines(files: Mapping[str, str]) -> Iterator[Line]:
    """Yield the settings of these files in order."""
    for path, text in files.items():
        without_comments = re.sub(r"(?m)^[ \t]*[#;].*\n?", "", text)
        joined = without_comments.replace("\\\n", " ")  # a backslash continues a line
        for key, value in re.findall(r"(?m)^[ \t]*([\w-]+)[ \t]*=(.*)", joined):
            yield Line(path, key, value.strip())


def values(settings: Sequence[Line], key: str) -> list[Line]:
    """Return the lines of a list setting that count. An empty value resets the list."""
    effective: list[Line] = []
    for line in settings:
        if line.key != key:
            continue
        if line.value:
            effective.append(line)
        else:
            effective.clear()
    return effective


def matching(line: Line, root: Path) -> list[str]:
    """Return the existing files that an EnvironmentFile setting names."""
    return [f"/{name}" for name in sorted(glob.glob(line.value.removeprefix("-").lstrip("/"), root_dir=root))]


def environment(settings: Sequence[Line], root: Path, instead: Mapping[str, str] | None = None) -> dict[str, str]:
    """Return the variables that the settings give a service. `instead` has other texts for some environment files."""
    variables = {}
    for line in values(settings, "Environment"):
        for word in split(line.value):
            name, _, value = word.partition("=")
            variables[name] = value
    for line in values(settings, "EnvironmentFile"):
        pattern = line.value.removeprefix("-")  # the dash marks a file that may be missing
        if instead and pattern in instead:
            variables.update(_parse_environment_file(instead[pattern]))
            continue
        for path in matching(line, root):
            variables.update(_parse_environment_file(read(root, path)))
    return variables


def _parse_environment_file(text: str) -> dict[str, str]:
    """Return the variables in an environment file. Quotes and backslashes work as in a shell."""
    variables = {}
    for name, double_quoted, single_quoted, unquoted in _ASSIGNMENT.findall(text):
        if single_quoted:
            variables[name] = single_quoted
        elif double_quoted:
            joined = double_quoted.replace("\\\n", "")
            variables[name] = re.sub(r'\\(["\\`$])', r"\1", joined)
        else:
            joined = unquoted.strip().replace("\\\n", "")
            variables[name] = re.sub(r"\\(.)", r"\1", joined)
    return variables


def command(settings: Sequence[Line], variables: Mapping[str, str]) -> list[str]:
    """Return the words of ExecStart with its variables expanded. Specifiers such as %H stay."""
    commands = values(settings, "ExecStart")
    if not commands:
        return []
    command_line = commands[-1].value.lstrip("-:+!")  # these prefixes tell systemd how to run the command
    words = []
    for word in split(command_line):
        if re.fullmatch(r"\$\w+", word):  # $NAME expands to any number of words
            words += split(variables.get(word[1:], ""))
        else:  # ${NAME} expands inside its word
            words.append(re.sub(r"\$\{(\w+)\}", lambda match: variables.get(match[1], ""), word))
    return words


def split(text: str) -> list[str]:
    """Split into words, which may be quoted. Like systemd, accept a quote that is not closed."""
    try:
        return shlex.split(text)
    except ValueError:
        return text.split()
