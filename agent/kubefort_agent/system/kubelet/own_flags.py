"""Find the flags that the host's owner gives the kubelet, and try them on a binary that cannot start.

The kubelet parses all of its flags and exits at --version, before it opens a file or a socket. It checks its feature
gates and node labels later, but before it loads the file in --config (cmd/kubelet/app/server.go).
"""

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from kubefort.kubeadm.adopted import flags_in
from kubefort.kubeadm.kubelet import FIXED_PATHS
from kubefort.model.settings.cluster import flag_values
from kubefort.model.text import abridged, quoted
from kubefort.system.paths import KUBELET
from kubefort.system.process import Output, run

from kubefort_agent.system import unit_files
from kubefort_agent.system.unit_files import Line

UNIT = "kubelet.service"
FLAGS_FILE = KUBELET / "kubeadm-flags.env"
MAX_FLAGS = 200
"""How many flags are tried one by one."""

_CHECKED_LATER = ("feature-gates", "node-labels")
"""The flags whose values the kubelet checks after --version, but before it loads --config."""
_CONFIG_FLAGS = ("config", "config-dir")
_FLAG_START = re.compile(r"-\D")
"""A negative number is a value, not a flag."""
_NO_FILE = "/dev/null/kubefort"
_COMMENT = re.compile(r"^\s*[#;].*", re.MULTILINE)
_VERSION = re.compile(r"--version(=|$)")
_PRINTS_AND_EXITS = re.compile(r"(-h|--help|--version)(=(1|t|T|true|True|TRUE|raw))?")


@dataclass(frozen=True)
class OwnFlags:
    """The owner's part of the kubelet's command.

    Attributes:
        words: The arguments, as systemd passes them.
        files: Path → text without comments, for each of the owner's drop-ins and environment files.
        unchecked: What cannot be tried without starting the kubelet.
    """

    words: tuple[str, ...] = ()
    files: Mapping[str, str] = field(default_factory=dict)
    unchecked: tuple[str, ...] = ()

    @property
    def only_parsed(self) -> list[str]:
        """The flags, without values, that `rejected` only parses. The kubelet validates them when it starts."""
        flags = dict.fromkeys(word.partition("=")[0] for word in self.words if word.startswith("--"))
        # A bare "--" has the empty name, and is not a flag.
        excluded_names = ("", *_CONFIG_FLAGS, *_CHECKED_LATER)
        return [flag[:100] for flag in flags if flag.removeprefix("--") not in excluded_names]

    def locate(self, flag: str) -> str:
        """Return "FLAG in FILE". `flag` has its dashes, and no value: that can be a secret."""
        # The kubelet treats "_" in a flag's name as "-".
        pattern = re.compile(rf"(?<![\w-]){re.escape(flag.replace('_', '-'))}(?![\w-])")
        paths = [path for path, text in self.files.items() if pattern.search(text.replace("_", "-"))]
        if not paths:  # name every place that it can come from
            paths = [*self.files, "cluster.yaml"]
        return f"{flag[:100]} in {' or '.join(paths)}"


def settings(root: Path, unit: str, *, drop_ins: bool = True) -> tuple[Line, ...]:
    """Return the settings of Kubefort's `unit` (its text), and of the drop-ins that it neither replaces nor masks."""
    texts = {"": unit}  # Kubefort's unit has no path here, which tells its lines from the owner's
    if drop_ins:
        for path, text in unit_files.texts(UNIT, root).items():
            if os.path.basename(path) not in (UNIT, "10-kubeadm.conf"):
                texts[path] = text
    return tuple(unit_files.lines(texts))


def read(root: Path, unit: str) -> OwnFlags:
    """Return what the owner's files add to the command of Kubefort's `unit` (its text)."""
    lines = settings(root, unit)
    # FLAGS_FILE holds Kubefort's flags, so it is read as if it were empty.
    environment = unit_files.environment(lines, root, {str(FLAGS_FILE): ""})
    command = unit_files.command(lines, environment)
    if not command or os.path.basename(command[0]) != "kubelet":
        files_with_command = [line.path for line in lines if line.key == "ExecStart"]
        return OwnFlags(unchecked=(f"the command in {files_with_command[-1]}",))
    kubefort_words = {f"--{flag}={path}" for flag, path in FIXED_PATHS.items()}
    words = tuple(word for word in command[1:] if word not in kubefort_words)
    owner_flags = OwnFlags(words, _owner_files(root, lines))
    unchecked = []
    for flag in _CONFIG_FLAGS:
        if flag in flags_in(words):
            location = owner_flags.locate(f"--{flag}")
            unchecked.append(f"the configuration files of {location}")
    return replace(owner_flags, unchecked=tuple(unchecked))


def _owner_files(root: Path, lines: Sequence[Line]) -> dict[str, str]:
    """Return path → text without comments, for the owner's drop-ins and environment files."""
    paths = [line.path for line in lines if line.path]
    for line in unit_files.values(lines, "EnvironmentFile"):
        paths += unit_files.matching(line, root)
    return {path: _COMMENT.sub("", unit_files.read(root, path)) for path in paths if path != str(FLAGS_FILE)}


async def rejected(binary: str, given: Sequence[str], own: OwnFlags, timeout: float) -> list[str]:
    """Return "FLAG in FILE" for each flag with which `binary` would not start. Raises CommandFailed and OSError.

    `given` are Kubefort's flags, as --FLAG=VALUE, which the binary is known to parse. `own` are the owner's.
    """
    if own.words and not await _parses(binary, given, own.words, timeout):
        flags = await _unparsable_flags(binary, given, own.words, timeout)
        return [own.locate(flag) for flag in flags]
    return await _flags_with_invalid_values(binary, given, own, timeout)


async def _parses(binary: str, kubefort_flags: Sequence[str], owner_words: Sequence[str], timeout: float) -> bool:
    """Return whether the kubelet parses the owner's words, and none of them would make it print a text and exit."""
    # Our --version keeps the kubelet from starting, so the owner's words must not cancel it. It comes before them,
    # where it can be neither the value of a flag nor an argument after "--", and any --version of theirs is left out.
    safe_words = [word for word in owner_words if not _VERSION.match(word)]
    result = await run(binary, *kubefort_flags, "--version", *safe_words, timeout=timeout, check=False)
    would_exit = any(_PRINTS_AND_EXITS.fullmatch(word) for word in owner_words)
    return not _exited_with_error(result) and not would_exit


async def _unparsable_flags(
    binary: str, kubefort_flags: Sequence[str], owner_words: Sequence[str], timeout: float
) -> list[str]:
    """Try each of the owner's flags alone, and return the names of those that fail, or of all if none fails alone."""
    all_names = []
    failing_names = []
    for flag_words in _split_by_flag(owner_words)[:MAX_FLAGS]:
        name = flag_words[0].partition("=")[0]
        all_names.append(name)
        if not await _parses(binary, kubefort_flags, flag_words, timeout):
            failing_names.append(name)
    return failing_names or all_names


async def _flags_with_invalid_values(
    binary: str, kubefort_flags: Sequence[str], owner_flags: OwnFlags, timeout: float
) -> list[str]:
    """Try the values of each flag in _CHECKED_LATER. Return "FLAG in FILE" and the error for those that fail."""
    all_flags = flags_in((*kubefort_flags, *owner_flags.words))
    failures = []
    for name in _CHECKED_LATER:
        values = flag_values(all_flags.get(name))
        # A value with a specifier such as %H cannot be tried, because only systemd replaces it.
        arguments = [f"--{name}={value}" for value in values if "%" not in value]
        if not arguments:
            continue
        error = await _error_before_config(binary, arguments, timeout)
        if error:
            location = owner_flags.locate(f"--{name}")
            failures.append(f"{location} {quoted('it says', abridged(error, 400))}")
    return failures


def _split_by_flag(words: Sequence[str]) -> list[list[str]]:
    """Group each flag with the values that follow it: [--a, 1, --b=2] becomes [[--a, 1], [--b=2]]."""
    groups: list[list[str]] = []
    for word in words:
        if not groups or _FLAG_START.match(word):
            groups.append([])
        groups[-1].append(word)
    return groups


async def _error_before_config(binary: str, flags: Sequence[str], timeout: float) -> str | None:
    """Run the kubelet with a --config that cannot exist. Return its error if it fails earlier, on the flags."""
    result = await run(binary, *flags, f"--config={_NO_FILE}", timeout=timeout, check=False)
    if not _exited_with_error(result) or _NO_FILE in result.stderr:
        return None
    error = result.stderr.rpartition(" err=")[2]
    return " ".join(error.split())


def _exited_with_error(result: Output) -> bool:
    """Return whether the kubelet failed by itself. A negative code is a signal, which says nothing about the flags."""
    return result.code > 0
