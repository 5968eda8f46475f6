"""Read containerd's configuration as containerd does: its command line, its main file and the imported files."""

import contextlib
import copy
import functools
import glob
import os
import re
import shlex
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from kubefort.errors import InvalidInput, KubefortError
from kubefort.model.releases.runtimes import has_change

from kubefort_agent.system import header, processes, unit_files
from kubefort_agent.system.binary_versions import installed_version, last_known_version
from kubefort_agent.system.config_edits import Data, Edits, Key, get, read
from kubefort_agent.system.config_formats import TOML

UNIT = "containerd.service"
CONFIG = "/etc/containerd/config.toml"
DROP_INS = "/etc/containerd/conf.d"
CERTS = "/etc/containerd/certs.d"
SOCKET = "/run/containerd/containerd.sock"
SNAPSHOTTER = "overlayfs"
MAX_FILES = 100
IMPORTS_DROP_INS = ("2.3.9", "2.4.4")
"""The first releases that load DROP_INS if the main file is missing or has no `imports`."""
BUNDLED_UNIT = "# Written by Kubefort, which runs the containerd from its bundle on this host."
"""The unit file of the bundle's containerd starts with this."""

CRI = "io.containerd.grpc.v1.cri"
RUNTIME = "io.containerd.cri.v1.runtime"
IMAGES = "io.containerd.cri.v1.images"
CONFIG_PATH: Key = ("registry", "config_path")
SYNC_PULLS: Key = ("image_pull_with_sync_fs",)
LOCAL_PULLS: Key = ("use_local_image_pull",)
STATS_PERIOD: Key = ("stats_collect_period",)

_BUNDLED_UNIT_PATH = f"/etc/systemd/system/{UNIT}"
_EXEC_START = re.compile(r"^[ \t]*ExecStart[ \t]*=[ \t]*[-@:+!]*(.*)$", re.MULTILINE)
_ENVIRONMENT = re.compile(r"^[ \t]*Environment(File)?[ \t]*=", re.MULTILINE)
_LOCATION_FLAG = re.compile(r"--?(?P<name>c|config|a|address|root|state)(?:=(?P<value>.*))?")
_LONG_FLAG_NAMES = {"c": "config", "a": "address"}
_MOVED_IN_VERSION_3: dict[Key, Key] = {
    ("sandbox_image",): ("pinned_images", "sandbox"),
    ("containerd", "snapshotter"): ("snapshotter",),
    SYNC_PULLS: SYNC_PULLS,
    LOCAL_PULLS: LOCAL_PULLS,
    STATS_PERIOD: STATS_PERIOD,
}
"""The settings that version 3 of the format has in the IMAGES plugin: their key in version 2 → their key there."""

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
        for document in reversed(self.documents):
            if document.version:
                return document.version
        return 1

    @property
    def is_mixed(self) -> bool:
        """Whether files have versions 2 and 3. containerd 2.0 and 2.1 then ignore settings of version 2."""
        return {2, 3} <= {document.version for document in self.documents}

    def key(self, document: ContainerdConfigFile, setting: Key) -> Key:
        """Return the key under which containerd reads a CRI setting from this file."""
        # Version 1 of the format calls the plugin "cri", version 2 uses its full name, and version 3 splits it in two.
        if self.release < (2, 0):
            plugin = CRI if self.version >= 2 else "cri"
            return ("plugins", plugin, *setting)
        # A file that does not declare version 2 or later counts as having the version of the main file.
        main_file = self.documents[0]
        version = document.version if document.version >= 2 else main_file.version
        if version >= 3:
            is_about_images = setting in _MOVED_IN_VERSION_3 or setting[:1] == ("registry",)
            if is_about_images:
                return ("plugins", IMAGES, *_MOVED_IN_VERSION_3.get(setting, setting))
            return ("plugins", RUNTIME, *setting)
        uses_short_name = document.version < 2 and get(document.data, ("plugins", "cri")) is not None
        plugin = "cri" if uses_short_name else CRI
        return ("plugins", plugin, *setting)

    @property
    def with_section(self) -> list[ContainerdConfigFile]:
        """The files that have a section for the CRI plugin."""
        return [document for document in self.documents if get(document.data, self.key(document, ())) is not None]

    @property
    def effective(self) -> Sequence[ContainerdConfigFile]:
        """The files whose CRI settings count. Before 2.0, a section replaces the whole section of earlier files."""
        if self.release < (2, 0):
            with_section = self.with_section
            return with_section[-1:] if with_section else self.documents[:1]
        if self.version >= 3:  # see `is_mixed`
            return [document for document in self.documents if document.version != 2]
        return list(self.documents)

    def sources(self, setting: Key) -> list[ContainerdConfigFile]:
        """Return the effective files that have a CRI setting."""
        return [document for document in self.effective if self._value_in(document, setting) is not None]

    def value(self, setting: Key) -> Any:
        """Return the effective value of a CRI setting, or None."""
        sources = self.sources(setting)
        return self._value_in(sources[-1], setting) if sources else None

    def names(self, setting: Key) -> list[str]:
        """Return the keys of a table of CRI settings."""
        names: list[str] = []
        for document in self.effective:
            table = self._value_in(document, setting)
            if isinstance(table, dict):
                names.extend(table)
        return list(dict.fromkeys(names))

    def _value_in(self, document: ContainerdConfigFile, setting: Key) -> Any:
        return get(document.data, self.key(document, setting))

    @property
    def snapshotter(self) -> str:
        return str(self.value(("containerd", "snapshotter")) or SNAPSHOTTER)

    @property
    def certs_directory(self) -> str:
        """The directory in `config_path` for Kubefort's hosts.toml files."""
        config_path = str(self.value(CONFIG_PATH) or "")
        directories = [directory for directory in config_path.split(":") if directory]
        if not directories or CERTS in directories:
            return CERTS
        return directories[0]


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
    if not words:
        return Command("containerd", {})
    has_wrapper = os.path.basename(words[0]) != "containerd"
    has_variables = any("$" in word for word in words)
    binary = "containerd" if has_wrapper else words[0]
    if has_wrapper or has_variables:
        literal_words = [word for word in words if "$" not in word]
        words = _running_command(root) or literal_words
    return Command(binary, _location_flags(words))


def _location_flags(words: Sequence[str]) -> dict[str, str]:
    """Return long name → value for the flags that say where containerd's files are: --NAME=VALUE or --NAME VALUE."""
    flags = {}
    for word, next_word in zip(words, [*words[1:], ""], strict=False):
        if match := _LOCATION_FLAG.fullmatch(word):
            name = _LONG_FLAG_NAMES.get(match["name"], match["name"])
            flags[name] = match["value"] or next_word
    return {name: value for name, value in flags.items() if value and not value.startswith("-")}


def has_bundled_unit(root: Path) -> bool:
    """Return whether containerd.service is the unit of the bundle's containerd."""
    own_header = header.of(Path(_BUNDLED_UNIT_PATH)).decode()
    return any(text.removeprefix(own_header).startswith(BUNDLED_UNIT) for text in _unit_files(root).values())


def bundle_blocker(root: Path) -> str | None:
    """Return why the bundle's unit cannot take the place of the host's containerd.service, or None if it can."""
    texts = _unit_files(root)
    files_with_command = [path for path, text in texts.items() if _EXEC_START.search(text)]
    if files_with_command:
        source = files_with_command[-1]
        binary, *arguments = _exec_start(root) or ["containerd"]
        # A drop-in stays in force with the bundle's unit, but the host's unit file does not.
        is_drop_in = source.endswith(".conf")
        if is_drop_in and binary not in ("containerd", "/usr/local/bin/containerd"):
            return f"{source} starts {binary} instead of the bundle's containerd"
        has_default_arguments = " ".join(arguments) in ("", f"--config {CONFIG}", f"--config={CONFIG}", f"-c {CONFIG}")
        if not is_drop_in and not has_default_arguments:
            return f"{source} starts containerd with arguments, which the bundle's unit would drop"
    # The host's own unit may be at the path that the bundle's unit would overwrite.
    unit_to_overwrite = texts.get(_BUNDLED_UNIT_PATH, "")
    if _ENVIRONMENT.search(unit_to_overwrite) and not has_bundled_unit(root):
        return f"{_BUNDLED_UNIT_PATH} sets environment variables, which the bundle's unit would drop"
    return None


def _unit_files(root: Path) -> dict[str, str]:
    return unit_files.texts(UNIT, root)


def _exec_start(root: Path) -> list[str]:
    """Return the words of the unit's last ExecStart, or none if it has none that can be parsed."""
    text = "\n".join(_unit_files(root).values())
    commands = _EXEC_START.findall(text.replace("\\\n", " "))
    if not commands:
        return []
    try:
        return shlex.split(commands[-1])
    except ValueError:
        return []


def _running_command(root: Path) -> list[str]:
    """Return the command line of the containerd process that belongs to the unit, or no words if none runs."""
    for pid in processes.named("containerd", root):
        with contextlib.suppress(OSError):
            if re.search(rf":/system\.slice/{UNIT}$", (root / f"proc/{pid}/cgroup").read_text(), re.MULTILINE):
                return processes.command_line(pid, root)
    return []


def release_of(version: str) -> Release:
    """Return the release of a version. If containerd is not installed, assume the one that Kubefort would install."""
    match = re.match(r"(\d+)\.(\d+)", version)
    return (int(match[1]), int(match[2])) if match else (2, 0)


def load(root: Path, main: str, text_of: Callable[[str], bytes | None], version: str) -> list[ContainerdConfigFile]:
    """Return the main file and everything that containerd `version` imports, breadth first. Raises InvalidInput."""
    main_default = [f"{DROP_INS}/*.toml"] if has_change(version, IMPORTS_DROP_INS) else []
    documents: dict[str, ContainerdConfigFile] = {}
    pending = [main]
    while pending:
        path = pending.pop(0)
        if path in documents:
            continue
        if len(documents) == MAX_FILES:
            raise InvalidInput(f"{main} imports more than {MAX_FILES} files", f"correct `imports` in {main}")
        documents[path] = ContainerdConfigFile(path, copy.deepcopy(_parse(text_of(path) or b"", path)))
        pending += _imports(root, documents[path], default=main_default if path == main else [])
    return list(documents.values())


@functools.lru_cache(maxsize=16)
def _parse(text: bytes, path: str) -> Data:
    """Parse a file, which many checks read again and again. Do not change the result. Raises InvalidInput."""
    return TOML.parse(text, path)


def _imports(root: Path, document: ContainerdConfigFile, default: list[str]) -> Iterator[str]:
    """Yield the absolute paths of the files in a document's `imports`, or in `default` if it has no such key."""
    patterns = document.data.get("imports", default)
    if not isinstance(patterns, list):
        return
    for pattern in patterns:
        path = os.path.normpath(os.path.join(os.path.dirname(document.path), str(pattern)))
        if "*" in path:
            matches = glob.glob(path.lstrip("/"), root_dir=root, include_hidden=True)
            yield from sorted(f"/{match}" for match in matches)
        else:
            yield path


def last_valid(root: Path, main: str, version: str) -> list[ContainerdConfigFile]:
    """Like `load`, but replace a deleted or invalid file by the text that the agent last wrote.

    containerd keeps running while its owner is editing a file, and the agent must still find its socket.
    """

    def text_of(path: str) -> bytes | None:
        with contextlib.suppress(InvalidInput, OSError):
            if (text := read(root, path)) is not None:
                _parse(text, path)  # raises InvalidInput
                return text
        record = Edits(root, "containerd", TOML).records.get(path)
        return record.written if record else None

    try:
        return load(root, main, text_of, version)
    except KubefortError, OSError:
        return [ContainerdConfigFile(main, {})]


def locations(root: Path) -> Locations:
    """Return where containerd keeps its data and listens. Flags override the files.

    Which files count can depend on containerd's version. This uses the one that `certs_directory` last asked for.
    """
    unit_command = command(root)
    documents = last_valid(root, unit_command.config, last_known_version(unit_command.binary))

    def setting(flag: str, *keys: Key, default: str) -> str:
        if flag in unit_command.flags:
            return unit_command.flags[flag]
        for document in reversed(documents):  # a later file overrides an earlier one
            for key in keys:
                value = get(document.data, key)
                if value and isinstance(value, str):
                    return value
        return default

    address_keys = (("grpc", "address"), ("plugins", "io.containerd.server.v1.grpc", "address"))
    return Locations(
        root=setting("root", ("root",), default="/var/lib/containerd"),
        state=setting("state", ("state",), default="/run/containerd"),
        socket=setting("address", *address_keys, default=SOCKET).removeprefix("unix://"),
    )


async def certs_directory(root: Path) -> str:
    """Return the directory for hosts.toml files. containerd runs only if its version makes a difference."""
    before_2_0 = current(root, "1.7")
    newest = current(root, IMPORTS_DROP_INS[-1])
    has_same_files = before_2_0.documents == newest.documents
    if has_same_files and before_2_0.certs_directory == newest.certs_directory:
        return newest.certs_directory
    return current(root, await installed_version(command(root).binary)).certs_directory


def current(root: Path, version: str) -> LoadedContainerdConfig:
    """Return the configuration on disk. See `last_valid`."""
    return LoadedContainerdConfig(last_valid(root, command(root).config, version), release_of(version))
