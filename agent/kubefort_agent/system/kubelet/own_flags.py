"""Find the flags that the host's owner gives the kubelet, and try them on a binary that cannot start.

The kubelet parses all of its flags and exits at --version, before it opens a file or a socket. It checks its feature
gates and node labels later, but before it loads the file in --config (cmd/kubelet/app/server.go).
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from kubefort.kubeadm.adopted import flags_in
from kubefort.kubeadm.kubelet import FIXED_PATHS
from kubefort.model.settings.cluster import flag_values
from kubefort.model.text import abridged, quoted
from kubefort.system.paths import KUBELET
from kubefort.system.process import run

from kubefort_agent.system import unit_files
from kubefort_agent.system.unit_files import Line

UNIT = "kubelet.service"
FLAGS_FILE = KUBELET / "kubeadm-flags.env"
MAX_FLAGS = 200
"""How many flags are tried one by one."""

_CHECKED_LATER = ("feature-gates", "node-labels")
_NO_FILE = "/dev/null/kubefort"
_VERSION = re.compile(r"--version(=|$)")
_EXITS = re.compile(r"(-h|--help|--version)(=(1|t|T|true|True|TRUE|raw))?")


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
        names = dict.fromkeys(word.partition("=")[0] for word in self.words if word.startswith("--"))
        return [name[:100] for name in names if name[2:] not in ("", "config", "config-dir", *_CHECKED_LATER)]

    def locate(self, flag: str) -> str:
        """Return "FLAG in FILE". `flag` has its dashes, and no value: that can be a secret."""
        pattern = re.compile(rf"(?<![\w-]){re.escape(flag.replace('_', '-'))}(?![\w-])")
        found = [path for path, text in self.files.items() if pattern.search(text.replace("_", "-"))]
        return f"{flag[:100]} in {' or '.join(found or (*self.files, 'cluster.yaml'))}"


def settings(root: Path, unit: str, *, drop_ins: bool = True) -> tuple[Line, ...]:
    """Return the settings of Kubefort's `unit` (its text), and of the drop-ins that it neither replaces nor masks."""
    texts = unit_files.texts(UNIT, root) if drop_ins else {}
    staying = {path: text for path, text in texts.items() if os.path.basename(path) not in (UNIT, "10-kubeadm.conf")}
    return tuple(unit_files.lines({"": unit, **staying}))


def read(root: Path, unit: str) -> OwnFlags:
    """Return what the owner's files add to the command of Kubefort's `unit` (its text)."""
    lines = settings(root, unit)
    binary, *words = unit_files.command(lines, unit_files.environment(lines, root, {str(FLAGS_FILE): ""})) or [""]
    paths = [line.path for line in lines if line.path]
    paths += (path for each in unit_files.values(lines, "EnvironmentFile") for path in unit_files.matching(each, root))
    files = {path: re.sub(r"(?m)^\s*[#;].*", "", unit_files.read(root, path)) for path in paths}
    files.pop(str(FLAGS_FILE), None)
    if os.path.basename(binary) != "kubelet":
        return OwnFlags(unchecked=(f"the command in {[line.path for line in lines if line.key == 'ExecStart'][-1]}",))
    own = tuple(word for word in words if word not in (f"--{flag}={path}" for flag, path in FIXED_PATHS.items()))
    loaded = (OwnFlags(own, files).locate(f"--{flag}") for flag in ("config", "config-dir") if flag in flags_in(own))
    return OwnFlags(own, files, tuple(f"the configuration files of {each}" for each in loaded))


async def rejected(binary: str, given: Sequence[str], own: OwnFlags, timeout: float) -> list[str]:
    """Return "FLAG in FILE" for each flag with which `binary` would not start. Raises CommandFailed and OSError.

    `given` are Kubefort's flags, as --FLAG=VALUE, which the binary is known to parse.
    """

    async def parses(words: Sequence[str]) -> bool:
        # In front of the owner's words, --version can be neither the value of a flag nor an argument after "--".
        safe = (word for word in words if not _VERSION.match(word))
        result = await run(binary, *given, "--version", *safe, timeout=timeout, check=False)
        return result.code <= 0 and not any(map(_EXITS.fullmatch, words))

    if own.words and not await parses(own.words):
        flags = list(_with_values(own.words))[:MAX_FLAGS]
        alone = [each for each in flags if not await parses(each)]
        return [own.locate(each[0].partition("=")[0]) for each in alone or flags]
    found = []
    for flag in _CHECKED_LATER:
        values = flag_values(flags_in((*given, *own.words)).get(flag))
        # systemd replaces specifiers such as %H.
        if (tried := [f"--{flag}={each}" for each in values if "%" not in each]) and (
            error := await _error_before_config(binary, tried, timeout)
        ):
            found.append(f"{own.locate(f'--{flag}')} {quoted('it says', abridged(error, 400))}")
    return found


def _with_values(words: Sequence[str]) -> Iterator[Sequence[str]]:
    """Yield each flag with the words that follow it. A negative number is a value."""
    starts = [index for index, word in enumerate(words) if not index or re.match(r"-\D", word)]
    yield from (words[start:end] for start, end in zip(starts, (*starts[1:], None), strict=True))


async def _error_before_config(binary: str, flags: Sequence[str], timeout: float) -> str:
    """Return the error, if the flags keep the kubelet from getting as far as a --config that cannot exist."""
    result = await run(binary, *flags, f"--config={_NO_FILE}", timeout=timeout, check=False)
    if result.code <= 0 or _NO_FILE in result.stderr:
        return ""
    return " ".join(result.stderr.rpartition(" err=")[2].split())
