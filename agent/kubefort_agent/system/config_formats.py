"""The formats of the files that `edits` changes: containerd's TOML and crictl's YAML."""

import contextlib
import copy
import re
import tomllib
from collections.abc import MutableMapping
from typing import Any

import yaml
from kubefort.errors import InvalidInput
lazy import tomlkit

from kubefort_agent.system.config_edits import Data, Syntax, changed_keys, get, put

_PLUGIN_TYPES = {
    **dict.fromkeys(("aufs", "btrfs", "devmapper", "native", "overlayfs", "zfs"), "snapshotter.v1"),
    **dict.fromkeys(("opt", "restart", "tracing"), "internal.v1"),
    "bolt": "metadata.v1",
    "cgroups": "monitor.v1",
    "linux": "runtime.v1",
    "otlp": "tracing.processor.v1",
    "scheduler": "gc.v1",
    "task": "runtime.v2",
}
_SHORT_PLUGIN_HEADER = re.compile(
    r"""^(?P<start>[ \t]*\[plugins\.)(?:(?P<bare>[\w-]+)|"(?P<quoted>[\w-]+)")(?=[.\]])""", re.MULTILINE
)
"""The start of a section's header in version 1, as in [plugins.cri.registry]."""


def _full_name(plugin: str) -> str:
    """Return the name in version 2 of a plugin's name in version 1 (containerd, cmd/containerd/server/config)."""
    if "." in plugin:
        return plugin
    default_type = "service.v1" if plugin.endswith("-service") else "grpc.v1"
    return f"io.containerd.{_PLUGIN_TYPES.get(plugin, default_type)}.{plugin}"


def _full_header(short_header: re.Match[str]) -> str:
    plugin = short_header["bare"] or short_header["quoted"]
    return f'{short_header["start"]}"{_full_name(plugin)}"'


def convert_version_1(data: Data) -> None:
    """Give the plugins of a containerd configuration their full names."""
    for name in _table_names(data.get("plugins")):
        section = data["plugins"].pop(name)
        # Copy key by key, because a section with the full name may exist too.
        for key in changed_keys({}, section):
            put(data, ("plugins", _full_name(name), *key), get(section, key))
    for name in ("disabled_plugins", "required_plugins"):
        if isinstance(data.get(name), list):
            data[name] = [_full_name(str(plugin)) for plugin in data[name]]


def _leaves_version_1(old: Data, new: Data) -> bool:
    """Return whether `old` has version 1 of the format, which is the default, and `new` has a later one."""
    return old.get("version") in (None, 1) and new.get("version") not in (None, 1)


def _invalid(path: str, language: str, line: int | None) -> InvalidInput:
    position = f" (line {line})" if line else ""
    return InvalidInput(f"cannot read {path}: it is not valid {language}{position}", f"correct {path}")


class ContainerdToml:
    def parse(self, text: bytes, path: str) -> Data:
        try:
            return tomllib.loads(text.decode("utf-8-sig"))
        except (ValueError, RecursionError) as error:
            position = re.search(r"\(at line (\d+), column \d+\)$", str(error))
        # Raise outside the handler, because the cause may quote the file.
        raise _invalid(path, "TOML", int(position[1]) if position else None)

    def render(self, text: bytes, wanted: Data) -> bytes:
        """Return `text` with the content `wanted`. Its comments are kept, and its layout if that is possible."""
        current = self.parse(text, "")
        if current == wanted:
            return text
        with contextlib.suppress(tomlkit.exceptions.TOMLKitError, ValueError, KeyError, TypeError, InvalidInput):
            source = text.decode("utf-8-sig")
            if _leaves_version_1(current, wanted):  # renaming the sections in place keeps their comments
                source = _SHORT_PLUGIN_HEADER.sub(_full_header, source)
            document = tomlkit.parse(source)
            _update(document, document.unwrap(), wanted)
            edited = tomlkit.dumps(document).encode()
            has_wanted_content = not any(changed_keys(self.parse(edited, ""), wanted))
            if has_wanted_content:
                return edited
        # tomlkit cannot extend every mix of dotted keys and split tables. Write a new file, with the comments on top.
        comments = re.findall(rb"^[ \t]*(#.*)$", text, re.MULTILINE)
        return b"\n".join([*comments, tomlkit.dumps(wanted).encode()])

    def keep_format(self, original: Data, written: Data) -> None:
        """If Kubefort has converted plugin sections from version 1, convert them in `original` too."""
        before = copy.deepcopy(original)
        if _leaves_version_1(original, written) and original.get("plugins"):
            convert_version_1(original)
        if original != before:
            original["version"] = written["version"]

    def keep_dependencies(self, reverted: Data, current: Data, original: Data) -> None:
        """Put back into `reverted` those of Kubefort's keys that the owner's later edits need.

        `original` is the content before Kubefort's edit, `current` is the content now, and `reverted` is `current`
        without Kubefort's keys. So where `reverted` differs from `original`, the owner has made an edit.
        """
        # The plugin sections that the owner has added are written for the version that Kubefort set.
        loses_version = "version" in current and "version" not in reverted
        if loses_version and reverted.get("plugins") != original.get("plugins"):
            reverted["version"] = current["version"]
            convert_version_1(reverted)
        # A runtime that the owner has edited stays defined, so it needs its type.
        for plugin in _table_names(reverted.get("plugins")):
            runtimes = ("plugins", plugin, "containerd", "runtimes")
            for name in _table_names(get(reverted, runtimes)):
                runtime = (*runtimes, name)
                if get(reverted, runtime) != get(original, runtime):
                    runtime_type = (*runtime, "runtime_type")
                    put(reverted, runtime_type, get(current, runtime_type))


def _table_names(table: object) -> list[str]:
    """Return the names of the tables in a table."""
    if not isinstance(table, dict):
        return []
    return [name for name, value in table.items() if isinstance(value, dict)]


def _update(table: MutableMapping[str, Any], current: Data, wanted: Data) -> None:
    """Change tomlkit's `table` from the content `current` to `wanted`, and touch only the keys that differ."""
    for name in current.keys() - wanted.keys():
        del table[name]
    for name, value in wanted.items():
        if value == current.get(name):
            continue
        if isinstance(value, dict) and isinstance(current.get(name), dict):
            _update(table[name], current[name], value)
        else:
            table[name] = value


class FlatYaml:
    """A YAML mapping with one key on each line."""

    def parse(self, text: bytes, path: str) -> Data:
        error_line = None
        try:
            data = yaml.safe_load(text) or {}
            if isinstance(data, dict):
                return data
        except (yaml.YAMLError, ValueError, RecursionError, OverflowError) as error:
            if mark := getattr(error, "problem_mark", None):
                error_line = mark.line + 1
        # Raise outside the handler, because the cause may quote the file.
        raise _invalid(path, "YAML", error_line)

    def render(self, text: bytes, wanted: Data) -> bytes:
        """Replace only the lines of the keys that differ. If that does not give `wanted`, write a new file."""
        changed = changed_keys(self.parse(text, ""), wanted)
        for name in dict.fromkeys(key[0] for key in changed):
            line = yaml.safe_dump({name: wanted[name]}).encode() if name in wanted else b""
            text = _replace_line(text, name, line)
        with contextlib.suppress(InvalidInput):
            if self.parse(text, "") == wanted:
                return text
        return yaml.safe_dump(wanted).encode()

    def keep_format(self, original: Data, written: Data) -> None:
        """Change nothing: there is only one format."""

    def keep_dependencies(self, reverted: Data, current: Data, original: Data) -> None:
        """Keep nothing: the keys are independent."""


def _replace_line(text: bytes, name: object, line: bytes) -> bytes:
    """Replace the line of the YAML key `name`, or append `line` if there is none."""
    match = re.search(rb"^%s *:.*\n?" % re.escape(str(name)).encode(), text, re.MULTILINE)
    if match:
        return text[: match.start()] + line + text[match.end() :]
    if text and not text.endswith(b"\n"):
        text += b"\n"
    return text + line


TOML = ContainerdToml()
YAML = FlatYaml()
SYNTAXES: dict[str, Syntax] = {"containerd": TOML, "crictl": YAML}
"""The name of a record of edits → the format of its files."""
