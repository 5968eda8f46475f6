"""The formats of the files that `edits` changes: containerd's TOML and crictl's YAML."""

from __future__ import annotations

import contextlib
import copy
import re
import tomllib
from collections.abc import MutableMapping
from typing import Any

import yaml
from kubefort.errors import InvalidInput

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


def _full_name(plugin: str) -> str:
    """Return the name in version 2 of a plugin's name in version 1 (containerd, cmd/containerd/server/config)."""
    kind = _PLUGIN_TYPES.get(plugin, "service.v1" if plugin.endswith("-service") else "grpc.v1")
    return plugin if "." in plugin else f"io.containerd.{kind}.{plugin}"


def convert_version_1(data: Data) -> None:
    """Give the plugins of a containerd configuration their full names."""
    for name in _tables(data.get("plugins")):
        section = data["plugins"].pop(name)
        for key in changed_keys({}, section):
            put(data, ("plugins", _full_name(name), *key), get(section, key))
    for name in ("disabled_plugins", "required_plugins"):
        if isinstance(data.get(name), list):
            data[name] = [_full_name(str(each)) for each in data[name]]


def _is_converted(old: Data, new: Data) -> bool:
    return old.get("version") in (None, 1) and new.get("version") not in (None, 1)


def _invalid(path: str, language: str, line: object) -> InvalidInput:
    position = f" (line {line})" if line else ""
    return InvalidInput(f"cannot read {path}: it is not valid {language}{position}", f"correct {path}")


class ContainerdToml:
    def parse(self, text: bytes, path: str) -> Data:
        try:
            return tomllib.loads(text.decode("utf-8-sig"))
        except (ValueError, RecursionError) as error:
            line = re.search(r"\(at line (\d+), column \d+\)$", str(error))
        raise _invalid(path, "TOML", line and line[1])  # outside the handler, because the cause may quote the file

    def render(self, text: bytes, wanted: Data) -> bytes:
        import tomlkit  # needed only when a file changes

        current = self.parse(text, "")
        if current == wanted:
            return text
        with contextlib.suppress(tomlkit.exceptions.TOMLKitError, ValueError, KeyError, TypeError, InvalidInput):
            source = text.decode("utf-8-sig")
            if _is_converted(current, wanted):  # renaming the sections in place keeps their comments
                header = r"""^([ \t]*\[plugins\.)(?:([\w-]+)|"([\w-]+)")(?=[.\]])"""
                source = re.sub(header, lambda m: f'{m[1]}"{_full_name(m[2] or m[3])}"', source, flags=re.MULTILINE)
            document = tomlkit.parse(source)
            _update(document, document.unwrap(), wanted)
            edited = tomlkit.dumps(document).encode()
            if not any(changed_keys(self.parse(edited, ""), wanted)):
                return edited
        # tomlkit cannot extend every mix of dotted keys and split tables. Only the layout is lost here.
        comments = re.findall(rb"^[ \t]*(#.*)$", text, re.MULTILINE)
        return b"\n".join([*comments, tomlkit.dumps(wanted).encode()])

    def keep_format(self, original: Data, written: Data) -> None:
        """Keep a conversion of plugin sections from version 1."""
        before = copy.deepcopy(original)
        if _is_converted(original, written) and original.get("plugins"):
            convert_version_1(original)
        if original != before:
            original["version"] = written["version"]

    def keep_dependencies(self, reverted: Data, current: Data, original: Data) -> None:
        """Keep the version if the owner has added plugin sections, and the type of a runtime that is still defined."""
        if "version" in current and "version" not in reverted and reverted.get("plugins") != original.get("plugins"):
            reverted["version"] = current["version"]
            convert_version_1(reverted)
        for plugin in _tables(reverted.get("plugins")):
            runtimes = ("plugins", plugin, "containerd", "runtimes")
            for name in _tables(get(reverted, runtimes)):
                if get(reverted, (*runtimes, name)) != get(original, (*runtimes, name)):
                    put(reverted, (*runtimes, name, "runtime_type"), get(current, (*runtimes, name, "runtime_type")))


def _tables(value: object) -> list[str]:
    return [name for name, each in value.items() if isinstance(each, dict)] if isinstance(value, dict) else []


def _update(table: MutableMapping[str, Any], current: Data, wanted: Data) -> None:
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
        data = line = None
        try:
            data = yaml.safe_load(text) or {}
        except (yaml.YAMLError, ValueError, RecursionError, OverflowError) as error:
            line = mark.line + 1 if (mark := getattr(error, "problem_mark", None)) else None
        if not isinstance(data, dict):
            raise _invalid(path, "YAML", line)
        return data

    def render(self, text: bytes, wanted: Data) -> bytes:
        for name in dict.fromkeys(key[0] for key in changed_keys(self.parse(text, ""), wanted)):
            line = yaml.safe_dump({name: wanted[name]}).encode() if name in wanted else b""
            if found := re.search(rb"^%s *:.*\n?" % re.escape(str(name)).encode(), text, re.MULTILINE):
                text = text[: found.start()] + line + text[found.end() :]
            else:
                text += (b"\n" if text and not text.endswith(b"\n") else b"") + line
        with contextlib.suppress(InvalidInput):
            if self.parse(text, "") == wanted:
                return text
        return yaml.safe_dump(wanted).encode()

    def keep_format(self, original: Data, written: Data) -> None:
        """Change nothing: there is only one format."""

    def keep_dependencies(self, reverted: Data, current: Data, original: Data) -> None:
        """Keep nothing: the keys are independent."""


TOML = ContainerdToml()
YAML = FlatYaml()
SYNTAXES: dict[str, Syntax] = {"containerd": TOML, "crictl": YAML}
"""The name of a record of edits → the format of its files."""
