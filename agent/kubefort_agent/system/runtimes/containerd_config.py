"""Read containerd's configuration as containerd does: its command line, its main file and the imported files."""

from __future__ import annotations

import contextlib
import glob
import os
import re
import shlex
import shutil
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from kubefort.errors import InvalidInput, KubefortError
from kubefort.system.process import CommandFailed, run

from kubefort_agent.system import processes, unit_files
from kubefort_agent.system.config_edits import Data, Edits, Key, get, read
from kubefort_agent.system.config_formats import TOML
from kubefort_agent.system.fingerprint import fingerprint

UNIT = "containerd.service"
CONFIG = "/etc/containerd/config.toml"
DROP_INS = "/etc/containerd/conf.d"
CERTS = "/etc/containerd/certs.d"
SOCKET = "/run/containerd/containerd.sock"
SNAPSHOTTER = "overlayfs"
MAX_FILES = 100
BUNDLED_UNIT = "# Written by Kubefort, which runs the containerd from its bundle on this host."
"""The unit file of the bundle's containerd starts with this."""

CRI = "io.containerd.grpc.v1.cri"
RUNTIME = "io.containerd.cri.v1.runtime"
IMAGES = "io.containerd.cri.v1.images"
CONFIG_PATH: Key = ("registry", "config_path")
SYNC_PULLS: Key = ("image_pull_with_sync_fs",)
LOCAL_PULLS: Key = ("use_local_image_pull",)
STATS_PERIOD: Key = ("stats_collect_period",)

_OWN_UNIT = f"/etc/systemd/system/{UNIT}"
_EXEC_START = re.compile(r"^[ \t]*ExecStart[ \t]*=[ \t]*[-@:+!]*(.*)$", re.MULTILINE)
_FLAGS = {"c": "config", "a": "address"}
_MOVED_IN_VERSION_3: dict[Key, Key] = {
    ("sandbox_image",): ("pinned_images", "sandbox"),
    ("containerd", "snapshotter"): ("snapshotter",),
    **{each: each for each in (SYNC_PULLS, LOCAL_PULLS, STATS_PERIOD)},
}

Release = tuple[int, int]
"""containerd's major and minor version."""


@dataclass(frozen=True)
class ContainerdConfigFile:
    """One configuration file."""

    path: str
    data: Data

    @property
    def version(self) -> int:
        """The version of the format; 0 if the file names none."""
        version = self.data.get("version")
        return version if isinstance(version, int) else 0


@dataclass(frozen=True)
class LoadedContainerdConfig:
    """The files in the order of loading, the main file first, as one release of containerd combines them.

    Settings of the CRI plugin are named by their key in version 2 of the format, without the plugin's name.
    """

    documents: Sequence[ContainerdConfigFile]
    release: Release

    @property
    def version(self) -> int:
        """The version of the combined configuration: that of the last file that names one."""
        return next((document.version for document in reversed(self.documents) if document.version), 1)

    @property
    def is_mixed(self) -> bool:
        """Whether files have versions 2 and 3. containerd 2.0 and 2.1 then ignore settings of version 2."""
        return {2, 3} <= {document.version for document in self.documents}

    def key(self, document: ContainerdConfigFile, setting: Key) -> Key:
        """Return the key under which containerd reads a CRI setting from this file."""
        if self.release < (2, 0):
            return ("plugins", CRI if self.version >= 2 else "cri", *setting)
        version = document.version if document.version >= 2 else self.documents[0].version
        if version >= 3 and (setting in _MOVED_IN_VERSION_3 or setting[:1] == ("registry",)):
            return ("plugins", IMAGES, *_MOVED_IN_VERSION_3.get(setting, setting))
        if version >= 3:
            return ("plugins", RUNTIME, *setting)
        short = document.version < 2 and get(document.data, ("plugins", "cri")) is not None
        return ("plugins", "cri" if short else CRI, *setting)

    @property
    def with_section(self) -> list[ContainerdConfigFile]:
        """The files that have a section for the CRI plugin."""
        return [document for document in self.documents if get(document.data, self.key(document, ())) is not None]

    @property
    def effective(self) -> Sequence[ContainerdConfigFile]:
        """The files whose CRI settings count. Before 2.0, a section replaces the whole section of earlier files."""
        if self.release < (2, 0):
            return self.with_section[-1:] or self.documents[:1]
        return [document for document in self.documents if document.version != 2 or self.version < 3]

    def sources(self, setting: Key) -> list[ContainerdConfigFile]:
        """Return the effective files that have a CRI setting."""
        return [each for each in self.effective if get(each.data, self.key(each, setting)) is not None]

    def value(self, setting: Key) -> Any:
        """Return the effective value of a CRI setting, or None."""
        return next((get(source.data, self.key(source, setting)) for source in reversed(self.sources(setting))), None)

    def names(self, setting: Key) -> list[str]:
        """Return the keys of a table of CRI settings."""
        tables = (get(each.data, self.key(each, setting)) for each in self.effective)
        return list(dict.fromkeys(name for table in tables if isinstance(table, dict) for name in table))

    @property
    def snapshotter(self) -> str:
        return str(self.value(("containerd", "snapshotter")) or SNAPSHOTTER)

    @property
    def certs_directory(self) -> str:
        """The directory in `config_path` for Kubefort's hosts.toml files."""
        listed = [each for each in str(self.value(CONFIG_PATH) or "").split(":") if each]
        return CERTS if CERTS in listed or not listed else listed[0]


@dataclass(frozen=True)
class Command:
    """The binary and the flags, without dashes, with which systemd starts containerd."""

    binary: str
    flags: dict[str, str]

    @property
    def config(self) -> str:
        return os.path.join("/", self.flags.get("config", CONFIG))


@dataclass(frozen=True)
class Locations:
    """containerd's directories for persistent and for temporary data, and its socket."""

    root: str
    state: str
    socket: str


def command(root: Path) -> Command:
    """Return the command of containerd.service. If the unit uses variables or a wrapper, ask the running process."""
    words = _exec_start(root)
    direct = bool(words) and os.path.basename(words[0]) == "containerd"
    binary = words[0] if direct else "containerd"
    if words and (not direct or any("$" in word for word in words)):
        words = _running(root) or [word for word in words if "$" not in word]
    flags = {}
    for word, following in zip(words, [*words[1:], ""], strict=False):
        if found := re.fullmatch(r"--?(c|config|a|address|root|state)(?:=(.*))?", word):
            flags[_FLAGS.get(found[1], found[1])] = found[2] or following
    return Command(binary, {name: value for name, value in flags.items() if value and not value.startswith("-")})


def has_bundled_unit(root: Path) -> bool:
    """Return whether containerd.service is the unit of the bundle's containerd."""
    return any(text.startswith(BUNDLED_UNIT) for text in _unit_files(root).values())


def bundle_blocker(root: Path) -> str:
    """Return why the bundle's unit cannot take the place of the host's containerd.service, or "" if it can."""
    texts = _unit_files(root)
    source = next((path for path in reversed(texts) if _EXEC_START.search(texts[path])), "")
    binary, *arguments = _exec_start(root) or ["containerd"]
    if source.endswith(".conf"):
        if binary not in ("containerd", "/usr/local/bin/containerd"):
            return f"{source} starts {binary} instead of the bundle's containerd"
    elif " ".join(arguments) not in ("", f"--config {CONFIG}", f"--config={CONFIG}", f"-c {CONFIG}"):
        return f"{source} starts containerd with arguments, which the bundle's unit would drop"
    if re.search(r"^[ \t]*Environment(File)?[ \t]*=", texts.get(_OWN_UNIT, ""), re.M) and not has_bundled_unit(root):
        return f"{_OWN_UNIT} sets environment variables, which the bundle's unit would drop"
    return ""


def _unit_files(root: Path) -> dict[str, str]:
    return unit_files.texts(UNIT, root)


def _exec_start(root: Path) -> list[str]:
    lines = _EXEC_START.findall("\n".join(_unit_files(root).values()).replace("\\\n", " "))
    with contextlib.suppress(ValueError):
        return shlex.split(lines[-1]) if lines else []
    return []


def _running(root: Path) -> list[str]:
    for pid in processes.named("containerd", root):
        with contextlib.suppress(OSError):
            if re.search(rf":/system\.slice/{UNIT}$", (root / f"proc/{pid}/cgroup").read_text(), re.MULTILINE):
                return processes.command_line(pid, root)
    return []


_versions: dict[str, tuple[object, str]] = {}
"""Binary → its fingerprint and version. Starting containerd is the largest part of a health check's CPU time."""


async def installed_version(binary: str) -> str:
    """Return the version of a containerd binary, such as "1.7.24", or "" if it is not installed.

    Raises CommandFailed if the binary fails.
    """
    path = shutil.which(binary)
    if path is None:
        return ""
    if (token := fingerprint(Path(path))) != _versions.get(path, (None, ""))[0]:
        _versions[path] = token, await _ask_version(path)
    return _versions[path][1] if token else ""


async def _ask_version(binary: str) -> str:
    try:
        output = await run(binary, "--version", timeout=60)
    except CommandFailed as error:
        if error.code == 127:
            return ""
        raise  # containerd is installed; guessing its version could produce the wrong configuration
    match = re.search(r"\bv?(\d+\.\d+\.\d+)", output.stdout)
    return match[1] if match else ""


def release_of(version: str) -> Release:
    """Return the release of a version. If containerd is not installed, assume the one that Kubefort would install."""
    found = re.match(r"(\d+)\.(\d+)", version)
    return (int(found[1]), int(found[2])) if found else (2, 0)


def load(root: Path, main: str, text_of: Callable[[str], bytes | None]) -> list[ContainerdConfigFile]:
    """Return the main file and everything that it imports, breadth first. Raises InvalidInput."""
    documents: dict[str, ContainerdConfigFile] = {}
    pending = [main]
    while pending:
        path = pending.pop(0)
        if path in documents:
            continue
        if len(documents) == MAX_FILES:
            raise InvalidInput(f"{main} imports more than {MAX_FILES} files", f"correct `imports` in {main}")
        documents[path] = ContainerdConfigFile(path, TOML.parse(text_of(path) or b"", path))
        pending += _imports(root, documents[path])
    return list(documents.values())


def _imports(root: Path, document: ContainerdConfigFile) -> Iterator[str]:
    patterns = document.data.get("imports")
    for pattern in patterns if isinstance(patterns, list) else ():
        path = os.path.normpath(os.path.join(os.path.dirname(document.path), str(pattern)))
        if "*" in path:
            yield from sorted(f"/{each}" for each in glob.glob(path.lstrip("/"), root_dir=root, include_hidden=True))
        else:
            yield path


def last_valid(root: Path, main: str) -> list[ContainerdConfigFile]:
    """Like `load`, but replace a deleted or invalid file by the text that the agent last wrote.

    containerd keeps running while its owner is editing a file, and the agent must still find its socket.
    """

    def text_of(path: str) -> bytes | None:
        with contextlib.suppress(InvalidInput, OSError):
            if (text := read(root, path)) is not None:
                TOML.parse(text, path)
                return text
        record = Edits(root, "containerd", TOML).records.get(path)
        return record.written if record else None

    try:
        return load(root, main, text_of)
    except (KubefortError, OSError):
        return [ContainerdConfigFile(main, {})]


def locations(root: Path) -> Locations:
    """Return where containerd keeps its data and listens. Flags override the files."""
    started = command(root)
    documents = last_valid(root, started.config)

    def setting(flag: str, default: str, *keys: Key) -> str:
        values = (get(document.data, key) for document in reversed(documents) for key in keys)
        return started.flags.get(flag) or next((each for each in values if each and isinstance(each, str)), default)

    socket = setting("address", SOCKET, ("grpc", "address"), ("plugins", "io.containerd.server.v1.grpc", "address"))
    return Locations(
        setting("root", "/var/lib/containerd", ("root",)),
        setting("state", "/run/containerd", ("state",)),
        socket.removeprefix("unix://"),
    )


async def certs_directory(root: Path) -> str:
    """Return the directory for hosts.toml files. containerd runs only if the answer depends on its version."""
    older, newer = (current(root, version).certs_directory for version in ("1.7", "2.0"))
    return older if older == newer or release_of(await installed_version(command(root).binary)) < (2, 0) else newer


def current(root: Path, version: str) -> LoadedContainerdConfig:
    """Return the configuration on disk. See `last_valid`."""
    return LoadedContainerdConfig(last_valid(root, command(root).config), release_of(version))
