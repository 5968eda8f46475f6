"""Read the local files of add-ons into the form in which the coordinator stores them.

entry of `manifests`   its objects as lines of JSON, compressed with gzip
chart                  a chart archive; the same directory always gives the same bytes
values                 YAML as it is; inline values become the last values file
"""

from __future__ import annotations

import gzip
import io
import os
import tarfile
from collections.abc import Callable, Iterable, Iterator, Mapping
from fnmatch import fnmatchcase
from pathlib import Path
from typing import TypeVar

from msgspec.structs import replace

from kubefort.config import kubectl_yaml, manifests
from kubefort.errors import InvalidInput
from kubefort.model import document
from kubefort.model.settings.addons import MAX_BYTES, Addon
from kubefort.model.settings.cluster import Cluster
from kubefort.model.settings.host_files import is_stored
from kubefort.model.settings.named_addons import pinned

C = TypeVar("C", bound=Cluster)

MAX_TOTAL_BYTES = 8 << 20
"""For all add-ons together. Their files are part of the coordinator state."""
_MAX_UNPACKED_BYTES = 32 << 20
_HINT = "check the path; a relative path starts at cluster.yaml's directory"


def read(cluster: Cluster, directory: Path) -> dict[str, bytes]:
    """Return the contents to store, by the names that `with_stored` expects. Raises InvalidInput."""
    found: dict[str, bytes] = {}

    def note(name: str, content: Callable[[], bytes]) -> str:
        try:
            found[name] = content()
        except OSError as error:
            raise InvalidInput(f"{name}: cannot read {error.filename}: {error.strerror}", _HINT) from error
        except InvalidInput as error:
            raise InvalidInput(f"{name}: {error.message}", error.hint) from error
        if len(found[name]) > MAX_BYTES:
            raise InvalidInput(
                f"{name} is larger than {MAX_BYTES} bytes", "split it, or remove files that it does not need"
            )
        return name

    _replace_files(cluster, directory, note)
    if (total := sum(map(len, found.values()))) > MAX_TOTAL_BYTES:
        hint = "install applications with helm or kubectl instead"
        raise InvalidInput(f"the add-ons have {total} compressed bytes (expected at most {MAX_TOTAL_BYTES})", hint)
    return found


def with_stored(cluster: C, stored: Mapping[str, str]) -> C:
    """Return the cluster with references in place of the add-ons' files and values, and with pinned versions.

    `stored` maps names to the references.
    """
    return _replace_files(cluster, Path(), lambda name, _: stored.get(name, name))


def _replace_files(cluster: C, directory: Path, change: Callable[[str, Callable[[], bytes]], str]) -> C:
    """Replace each file with the result of `change` for its name and for a function that reads it."""

    def one(name: str, path: str, reader: Callable[[Path], bytes]) -> str:
        return path if is_stored(path) else change(name, lambda: reader(directory / path))

    def each(name: str, paths: tuple[str, ...], reader: Callable[[Path], bytes]) -> tuple[str, ...]:
        return tuple(one(f"{name}[{number}]", path, reader) for number, path in enumerate(paths))

    def addon(given: Addon) -> Addon:
        name = f"add-on {given.name}:"
        chart = given.chart
        inline = (change(f"{name} values", lambda: document.encode(given.values)),) if given.values else ()
        return replace(
            pinned(given),
            manifests=each(f"{name} manifests", given.manifests, _manifests),
            chart=replace(chart, path=one(f"{name} chart", chart.path, _chart)) if chart and chart.path else chart,
            values={},
            values_files=each(f"{name} valuesFiles", given.values_files, _values) + inline,
        )

    return replace(cluster, addons=tuple(map(addon, cluster.addons)))


def _manifests(path: Path) -> bytes:
    """Pack a file, or the manifests in a directory in the order of their names, as `kubectl apply -f` reads them."""
    if not (paths := manifests.files(path)):
        raise InvalidInput(f"{path} has no .yaml, .yml or .json files", _HINT)
    return pack(found for each in paths for found in manifests.load(each))


def pack(objects: Iterable[document.Object]) -> bytes:
    """Return objects in the form of a stored entry of `manifests`."""
    return gzip.compress(b"".join(document.encode(each) + b"\n" for each in objects), mtime=0)


def _values(path: Path) -> bytes:
    content = _bytes(path)
    try:
        documents = kubectl_yaml.documents(content.decode())
    except ValueError as error:
        raise InvalidInput(f"{path} is not valid YAML: {error}", "fix the file") from error
    if not all(document is None or isinstance(document, dict) for document in documents):
        raise InvalidInput(f"{path} is not a mapping of values", "write the values as key: value")
    return content


def _bytes(path: Path, limit: int = MAX_BYTES) -> bytes:
    with path.open("rb") as stream:
        return stream.read(limit + 1)


def _chart(path: Path) -> bytes:
    if not path.is_dir():
        if not (content := _bytes(path)).startswith(b"\x1f\x8b"):
            raise InvalidInput(f"{path} is not a chart archive", "name a chart's directory, or its .tgz file")
        return content
    if not (path / "Chart.yaml").is_file():
        raise InvalidInput(f"{path} is not a chart: it has no Chart.yaml", _HINT)
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for file in _chart_files(path):
            content = _bytes(file, _MAX_UNPACKED_BYTES)
            info = tarfile.TarInfo(f"chart/{file.relative_to(path)}")
            info.size = len(content)
            tar.addfile(info, io.BytesIO(content))
            if archive.tell() > _MAX_UNPACKED_BYTES:
                hint = "list the files that the chart does not need in .helmignore"
                raise InvalidInput(f"{path} is larger than {_MAX_UNPACKED_BYTES} bytes", hint)
    return gzip.compress(archive.getvalue(), mtime=0)


def _chart_files(root: Path) -> Iterator[Path]:
    """Yield a chart's files, without those that its .helmignore matches. Helm does not apply that to an archive."""
    ignore = root / ".helmignore"
    lines = map(str.strip, ignore.read_text(errors="replace").splitlines() if ignore.is_file() else ())
    rules = [".git/", "templates/.?*", *(line for line in lines if line and line[0] not in "#!")]

    def is_ignored(path: Path) -> bool:
        parts = path.relative_to(root).parts
        for rule in rules:
            pattern = rule.strip("/").split("/")
            subject = parts if "/" in rule.rstrip("/") else parts[-1:]
            matches = len(subject) == len(pattern) and all(map(fnmatchcase, subject, pattern))
            if matches and (path.is_dir() or not rule.endswith("/")):
                return True
        return False

    def fail(error: OSError) -> None:
        raise error

    for parent, directories, names in os.walk(root, onerror=fail, followlinks=True):
        directories[:] = sorted(name for name in directories if not is_ignored(Path(parent, name)))
        yield from (file for name in sorted(names) if (file := Path(parent, name)).is_file() and not is_ignored(file))
