"""Find the values of a cluster's secrets: in its settings, and in the files of a host or a coordinator.

A value that is hidden disappears from every log, so numbers, addresses, paths and short words count as secrets only if
their name says so.
"""

from __future__ import annotations

import base64
import contextlib
import re
import sqlite3
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import msgspec

from kubefort.redaction import patterns
from kubefort.redaction.known import is_words
from kubefort.redaction.settings import HARMLESS, SECRET_KEYS
from kubefort.system import paths

MAX_FILE_BYTES = 4 << 20

_PRIVATE_SETTINGS = SECRET_KEYS | {"values", "kubelet", "kubeProxy", "fields"}
_OPAQUE_SETTINGS = frozenset({"extraArgs", "extraEnvs", "kubeletExtraArgs", "flags", "username", "staticPodURLHeader"})
"""Settings in which even a value that looks like a name counts as a secret."""

_SECRET_NAME = re.compile(rf"{patterns.NAME}$", re.IGNORECASE)
_PATH = r"(?>/[a-z][a-z0-9_.-]*+)++/?"
_ORDINARY = re.compile(
    rf"[A-Za-z]{{1,7}}|(?:[\d.]{{1,7}}+[a-zA-Z%]{{0,2}}+){{1,3}}(?<![\d]{{8}})|{_PATH}|(?>\w++=(?:true|false),?)++"
    r"|(?:https?://)?(?:\d++(?:\.\d++){3}|\[?[\da-f]*+:[\da-f]*+:[\da-f:]*+\]?)(?:[:/]\d++)?|stored:\w++"
)
_PRIVATE_KEY = re.compile(r"-----BEGIN [A-Z ]*PRIVATE KEY-----([^-]+)")
_ANY_PEM = re.compile(r"-----BEGIN [A-Z ]+-----[^-]+-----END [A-Z ]+-----")

_COORDINATOR_FILES = ("pki/**/*", "secrets/**/*", "s3-credentials", "retired-*/secrets/*", "retired-*/**/*.key")
_HOST_FILES = (
    f"{paths.STATE}/secrets/**/*",
    f"{paths.IDENTITY}/*",
    f"{paths.PKI}/**/*",
    f"{paths.KUBERNETES}/*.conf",
    f"{paths.KUBELET}/pki/*",
    f"{paths.KUBELET}/config.json",
    *(f"{paths.CONFIG}/{name}" for name in ("kfctl.json", "vip.json", "vip-services.json", "proxy.env")),
    "/run/kubefort-join/token",
)


def of_host(root: Path) -> Iterator[bytes]:
    """Yield the secrets that a host has. Raises PermissionError, because what cannot be read cannot be hidden."""
    yield from _in_files(root, (file.lstrip("/") for file in _HOST_FILES))
    yield from of_coordinator(_below(root, paths.COORDINATOR))
    with contextlib.suppress(FileNotFoundError, NotADirectoryError):
        spec = _below(root, paths.SPEC).read_bytes()
        try:
            yield from in_settings(msgspec.json.decode(spec))
        except (msgspec.DecodeError, UnicodeDecodeError):
            yield from _in_text(spec.decode(errors="replace"))
    yield from in_settings(stored(root, "SELECT body FROM documents WHERE kind IN ('cluster', 'operation')"))


def of_coordinator(directory: Path) -> Iterator[bytes]:
    """Yield the secrets in a coordinator's state directory."""
    return _in_files(directory, _COORDINATOR_FILES)


def coordinator_stamp(directory: Path) -> list[int]:
    """Return a value that changes when `of_coordinator` may find another secret. Files are replaced by renaming."""
    found = []
    for path in (
        directory / "secrets",
        directory / "s3-credentials",
        *directory.glob("pki/**/"),
        *directory.glob("secrets/*/"),
    ):
        with contextlib.suppress(FileNotFoundError):
            found.append(path.stat().st_mtime_ns)
    return found


def stored(root: Path, query: str) -> list[Any]:
    """Return the JSON documents that a query selects from the coordinator's database, if this host has one."""
    found = []
    for path in filter(Path.is_file, (_below(root, paths.DATABASE), _below(root, paths.REPLICA))):
        with (
            contextlib.suppress(sqlite3.Error, msgspec.DecodeError, UnicodeDecodeError),
            contextlib.closing(sqlite3.connect(f"{path.absolute().as_uri()}?mode=ro", uri=True)) as database,
        ):
            found += [msgspec.json.decode(body) for (body,) in database.execute(query)]
    return found


def in_settings(data: Any, keys: tuple[str, ...] = ()) -> Iterator[bytes]:
    """Yield the secrets in JSON data that contains cluster settings or the arguments of operations."""
    if isinstance(data, dict):
        for key, value in data.items():
            is_variable = key == "value" and "env" in keys
            yield from in_settings(value, (*keys, "extraEnvs" if is_variable else key))
    elif isinstance(data, (list, tuple)):
        for value in data:
            yield from in_settings(value, keys)
    elif isinstance(data, str) and _PRIVATE_SETTINGS.intersection(keys):
        if _SECRET_NAME.search(keys[-1]) and not re.fullmatch(f"{_PATH}|true|false", data):
            yield from _decoded(data)
        elif data.isdigit() and keys[-1].lower().endswith(("bytes", "size")):
            return
        elif _OPAQUE_SETTINGS.intersection(keys) and data not in HARMLESS and not _ORDINARY.fullmatch(data):
            yield data.encode()
        yield from _in_text(data)
    elif isinstance(data, str) and "://" in data:
        yield from _recognized(data)


def _in_files(directory: Path, globs: Iterable[str]) -> Iterator[bytes]:
    for path in (path for glob in globs for path in directory.glob(glob) if path.suffix not in (".crt", ".pub")):
        try:
            if not path.is_file():
                continue
            with path.open("rb") as file:
                content = file.read(MAX_FILE_BYTES)
        except FileNotFoundError:
            continue
        if content.startswith(b"\x1f\x8b\x08"):  # the manifests or the chart of an add-on
            with contextlib.suppress(zlib.error):
                yield from _in_manifests(zlib.decompressobj(31).decompress(content, 4 * MAX_FILE_BYTES))
        elif "-key" in path.name and len(content) == 32:  # random bytes
            yield content
        elif path.name.startswith("file-") or path.name == "s3-credentials":  # from the operator, in any format
            if len(content) <= 4096 and b"\n" not in content.strip():
                yield content.strip()
            yield from _in_text(content.decode(errors="ignore"))
        else:
            yield from _recognized(content.decode(errors="ignore"))


def _in_manifests(lines: bytes) -> Iterator[bytes]:
    for line in lines.splitlines():
        if line.startswith(b"{") and b'"kind":"Secret"' in line:
            with contextlib.suppress(msgspec.DecodeError, UnicodeDecodeError, AttributeError):
                found = msgspec.json.decode(line)
                for value in (*(found.get("data") or {}).values(), *(found.get("stringData") or {}).values()):
                    yield from (each for each in _decoded(str(value)) if len(each) >= 8)


def _in_text(text: str) -> Iterator[bytes]:
    """Yield what may be secret in a private text: its recognized secrets, its random words, and its phrases."""
    yield from _recognized(text)
    text = _ANY_PEM.sub("", text)
    words = re.findall(r"""[^\s,=:@"'{}\[\]]{8,}""", text)
    values = (line.partition(": ")[2] or line for line in map(str.strip, text.splitlines()))
    for each in (*words, *(value.strip("\"'") for value in values if 12 <= len(value) <= 200)):
        if not is_words(each.removeprefix("- ")) and not _ORDINARY.fullmatch(each):
            yield each.encode()


def _recognized(text: str) -> Iterator[bytes]:
    for body in _PRIVATE_KEY.findall(text):
        lines = body.replace("\\n", "\n").split()
        yield from (line.encode() for line in lines if len(line) >= 12)
        yield from _decoded("".join(lines))
    text = _ANY_PEM.sub("", text)
    for start, end in patterns.spans(text):
        value = text[start:end]
        if text[start - 3 : start] == "://":
            value = unquote(value.partition(":")[2] or value)
        if value not in HARMLESS and "://" not in value:
            yield from _decoded(value)


def _decoded(value: str) -> Iterator[bytes]:
    """Yield a value and, if it is hexadecimal or base64, what it stands for."""
    with contextlib.suppress(ValueError):
        if re.fullmatch("[0-9a-f]{32,}", value):
            yield bytes.fromhex(value)
        elif len(value) >= 12:
            content = base64.b64decode(value, validate=True)
            if content.startswith(b"-----BEGIN"):  # as in a kubeconfig. Certificates are not secret.
                yield from _recognized(content.decode())
                return
            yield content
            if re.fullmatch(rb"[!-~]+:[ -~]+", content):  # a user name and a password
                yield content.partition(b":")[2]
    yield value.encode()


def _below(root: Path, path: Path) -> Path:
    return root / path.relative_to("/")
