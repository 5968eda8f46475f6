"""Find the values of a cluster's secrets: in its settings, and in the files of a host or a coordinator.

A value that is hidden disappears from every log, so numbers, addresses, paths and short words count as secrets only if
their name says so.
"""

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
from kubefort.system import file_status, paths

MAX_FILE_BYTES = 4 << 20

_GZIP_MAGIC = b"\x1f\x8b\x08"
_GZIP_WINDOW_BITS = 16 + zlib.MAX_WBITS
_RANDOM_KEY_BYTES = 32
_MAX_ONE_LINE_SECRET_BYTES = 4096

_PRIVATE_SETTINGS = SECRET_KEYS | {"values", "kubelet", "kubeProxy", "fields"}
_OPAQUE_SETTINGS = frozenset({"extraArgs", "extraEnvs", "kubeletExtraArgs", "flags", "username", "staticPodURLHeader"})
"""Settings in which even a value that looks like a name counts as a secret."""

_SECRET_NAME = re.compile(rf"{patterns.NAME}$", re.IGNORECASE)
_PATH = r"(?>/[a-z][a-z0-9_.-]*+)++/?"
_ORDINARY = re.compile(
    rf"[A-Za-z]{{1,7}}|(?:[\d.]{{1,7}}+[a-zA-Z%]{{0,2}}+){{1,3}}(?<![\d]{{8}})|{_PATH}|(?>\w++=(?:true|false),?)++"
    r"|(?:https?://)?(?:\d++(?:\.\d++){3}|\[?[\da-f]*+:[\da-f]*+:[\da-f:]*+\]?)(?:[:/]\d++)?|stored:\w++"
)
"""A short word, a quantity, a path, feature gates, an IP address, or a reference to a stored file."""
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
        except msgspec.DecodeError, UnicodeDecodeError:
            # A damaged spec still has its secrets.
            yield from _in_private_text(spec.decode(errors="replace"))
    yield from in_settings(stored(root, "SELECT body FROM documents WHERE kind IN ('cluster', 'operation')"))


def of_coordinator(directory: Path) -> Iterator[bytes]:
    """Yield the secrets in a coordinator's state directory."""
    return _in_files(directory, _COORDINATOR_FILES)


def coordinator_stamp(directory: Path) -> list[int]:
    """Return a value that changes when `of_coordinator` may find another secret. Files are replaced by renaming."""
    watched = [directory / "secrets", directory / "s3-credentials"]
    watched += directory.glob("pki/**/")
    watched += directory.glob("secrets/*/")
    modification_times = []
    for path in watched:
        with contextlib.suppress(FileNotFoundError):
            modification_times.append(path.stat().st_mtime_ns)
    return modification_times


def stored(root: Path, query: str) -> list[Any]:
    """Return the JSON documents that a query selects from the coordinator's database, if this host has one."""
    documents = []
    for path in (_below(root, paths.DATABASE), _below(root, paths.REPLICA)):
        if not file_status.is_file(path):
            continue
        with (
            contextlib.suppress(sqlite3.Error, msgspec.DecodeError, UnicodeDecodeError),
            contextlib.closing(sqlite3.connect(f"{path.absolute().as_uri()}?mode=ro", uri=True)) as database,
        ):
            documents += [msgspec.json.decode(body) for (body,) in database.execute(query)]
    return documents


def in_settings(data: Any, keys: tuple[str, ...] = ()) -> Iterator[bytes]:
    """Yield the secrets in JSON data that contains cluster settings or the arguments of operations.

    `keys` lead from the top of the document to `data`.
    """
    if isinstance(data, dict):
        for key, value in data.items():
            # An environment variable in a pod's spec is as private as one in extraEnvs.
            is_variable = key == "value" and "env" in keys
            yield from in_settings(value, (*keys, "extraEnvs" if is_variable else key))
    elif isinstance(data, (list, tuple)):
        for value in data:
            yield from in_settings(value, keys)
    elif isinstance(data, str) and _PRIVATE_SETTINGS.intersection(keys):
        yield from _in_private_setting(data, keys)
    elif isinstance(data, str) and "://" in data:
        yield from _recognized_secrets(data)


def _in_private_setting(value: str, keys: tuple[str, ...]) -> Iterator[bytes]:
    """Yield the whole value of a setting if its name or its place makes it a secret, and the secrets within it."""
    name = keys[-1]
    if _SECRET_NAME.search(name) and not re.fullmatch(f"{_PATH}|true|false", value):
        yield from _with_decodings(value)
    elif value.isdigit() and name.lower().endswith(("bytes", "size")):
        return  # a long number would otherwise pass for a secret
    elif _OPAQUE_SETTINGS.intersection(keys) and value not in HARMLESS and not _ORDINARY.fullmatch(value):
        yield value.encode()
    yield from _in_private_text(value)


def _in_files(directory: Path, globs: Iterable[str]) -> Iterator[bytes]:
    """Yield the secrets in the files that match the globs, other than certificates and public keys."""
    for glob in globs:
        for path in directory.glob(glob):
            if path.suffix in (".crt", ".pub") or not file_status.is_file(path):
                continue
            try:
                with path.open("rb") as file:
                    content = file.read(MAX_FILE_BYTES)
            except FileNotFoundError:
                continue
            yield from _in_file(path.name, content)


def _in_file(name: str, content: bytes) -> Iterator[bytes]:
    """Yield the secrets in a file. Its name and its first bytes tell which kind of file it is."""
    if content.startswith(_GZIP_MAGIC):
        # The manifests or the chart of an add-on.
        with contextlib.suppress(zlib.error):
            manifests = zlib.decompressobj(_GZIP_WINDOW_BITS).decompress(content, 4 * MAX_FILE_BYTES)
            yield from _in_manifests(manifests)
    elif "-key" in name and len(content) == _RANDOM_KEY_BYTES:
        yield content
    elif name.startswith("file-") or name == "s3-credentials":
        # A file from the operator, in any format. If it is one short line, all of it may be the secret.
        if len(content) <= _MAX_ONE_LINE_SECRET_BYTES and b"\n" not in content.strip():
            yield content.strip()
        yield from _in_private_text(content.decode(errors="ignore"))
    else:
        yield from _recognized_secrets(content.decode(errors="ignore"))


def _in_manifests(lines: bytes) -> Iterator[bytes]:
    """Yield the values of the Secrets among Kubernetes objects, which are in JSON, one on each line."""
    for line in lines.splitlines():
        is_secret = line.startswith(b"{") and b'"kind":"Secret"' in line
        if not is_secret:
            continue
        with contextlib.suppress(msgspec.DecodeError, UnicodeDecodeError, AttributeError):
            secret = msgspec.json.decode(line)
            data = secret.get("data") or {}
            string_data = secret.get("stringData") or {}
            for value in (*data.values(), *string_data.values()):
                yield from (form for form in _with_decodings(str(value)) if len(form) >= 8)


def _in_private_text(text: str) -> Iterator[bytes]:
    """Yield what may be secret in a private text: its recognized secrets, its random words, and its phrases."""
    yield from _recognized_secrets(text)
    text = _ANY_PEM.sub("", text)
    words = re.findall(r"""[^\s,=:@"'{}\[\]]{8,}""", text)
    phrases = []
    for line in map(str.strip, text.splitlines()):
        # A phrase is the value of a `key: value` line, or else the whole line.
        _, _, yaml_value = line.partition(": ")
        phrase = yaml_value or line
        if 12 <= len(phrase) <= 200:
            phrases.append(phrase.strip("\"'"))
    for candidate in words + phrases:
        without_list_marker = candidate.removeprefix("- ")
        is_ordinary_text = is_words(without_list_marker) or _ORDINARY.fullmatch(candidate)
        if not is_ordinary_text:
            yield candidate.encode()


def _recognized_secrets(text: str) -> Iterator[bytes]:
    """Yield the private keys in a text, whole and line by line, and what kubefort.redaction.patterns finds in it."""
    for body in _PRIVATE_KEY.findall(text):
        lines = body.replace("\\n", "\n").split()  # in JSON, the line breaks are escaped
        yield from (line.encode() for line in lines if len(line) >= 12)
        yield from _with_decodings("".join(lines))
    text = _ANY_PEM.sub("", text)
    for start, end in patterns.spans(text):
        value = text[start:end]
        is_user_info = text[start - 3 : start] == "://"
        if is_user_info:
            # A URL has either user:password or only a token.
            _, _, password = value.partition(":")
            value = unquote(password or value)
        if value not in HARMLESS and "://" not in value:
            yield from _with_decodings(value)


def _with_decodings(value: str) -> Iterator[bytes]:
    """Yield a value and, if it is hexadecimal or base64, what it stands for."""
    with contextlib.suppress(ValueError):  # it is not base64
        if re.fullmatch("[0-9a-f]{32,}", value):
            yield bytes.fromhex(value)
        elif len(value) >= 12:
            content = base64.b64decode(value, validate=True)
            if content.startswith(b"-----BEGIN"):
                # Encoded PEM, as in a kubeconfig. Only its keys are secret, not its certificates.
                yield from _recognized_secrets(content.decode())
                return
            yield content
            is_user_and_password = re.fullmatch(rb"[!-~]+:[ -~]+", content) is not None
            if is_user_and_password:
                _, _, password = content.partition(b":")
                yield password
    yield value.encode()


def _below(root: Path, path: Path) -> Path:
    return root / path.relative_to("/")
