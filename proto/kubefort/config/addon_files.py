"""Read the local files of add-ons into the form in which the coordinator stores them.

entry of `manifests`   its objects as lines of JSON, compressed with gzip
chart                  a chart archive; the same directory always gives the same bytes
values                 YAML as it is; inline values become the last values file
"""

import gzip
import io
import os
import tarfile
from collections.abc import Callable, Iterable, Iterator, Mapping
from fnmatch import fnmatchcase
from pathlib import Path

from msgspec.structs import replace

from kubefort.config import kubectl_yaml, manifests
from kubefort.errors import InvalidInput
from kubefort.model import document
from kubefort.model.settings.addons import MAX_BYTES, Addon
from kubefort.model.settings.cluster import Cluster
from kubefort.model.settings.host_files import is_stored
from kubefort.model.settings.named_addons import pinned
from kubefort.system import file_status, user_files

MAX_TOTAL_BYTES = 8 << 20
"""For all add-ons together. Their files are part of the coordinator state."""
_MAX_UNPACKED_BYTES = 32 << 20
_GZIP_MAGIC = b"\x1f\x8b"
_ALWAYS_IGNORED = (".git/", "templates/.?*")
"""The rules that apply in addition to those of a chart's .helmignore."""
_HINT = "check the path; a relative path starts at cluster.yaml's directory"


_Replacement = Callable[[str, Callable[[], bytes]], str]
"""Given a file's name, such as "add-on web: manifests[0]", and a function that reads it, returns its new path."""


def read(cluster: Cluster, directory: Path) -> dict[str, bytes]:
    """Return the contents to store, by the names that `with_stored` expects. Raises InvalidInput."""
    contents: dict[str, bytes] = {}

    def collect(name: str, read_content: Callable[[], bytes]) -> str:
        contents[name] = _read_checked(name, read_content)
        return name

    # Only the visit of each file matters here, and not the changed add-on.
    for addon in cluster.addons:
        _replace_files(addon, directory, collect)

    total = sum(len(content) for content in contents.values())
    if total > MAX_TOTAL_BYTES:
        hint = "install applications with helm or kubectl instead"
        raise InvalidInput(f"the add-ons' files are larger than the limit of {MAX_TOTAL_BYTES >> 20} MiB in all", hint)
    return contents


def _read_checked(name: str, read_content: Callable[[], bytes]) -> bytes:
    """Return a file's content. Raises InvalidInput, starting with `name`, if it is unreadable, invalid or too large."""
    try:
        content = read_content()
    except OSError as error:
        raise InvalidInput(f"{name}: cannot read {error.filename}: {error.strerror}", _HINT) from error
    except InvalidInput as error:
        raise InvalidInput(f"{name}: {error.message}", error.hint) from error
    if len(content) > MAX_BYTES:
        raise InvalidInput(
            f"{name} is larger than the limit of {MAX_BYTES >> 20} MiB, as it is stored",
            "split it, or remove files that it does not need",
        )
    return content


def with_stored[C: Cluster](cluster: C, stored: Mapping[str, str]) -> C:
    """Return the cluster with references in place of the add-ons' files and values, and with pinned versions.

    `stored` maps the names that `read` returned to the references of the stored files.
    """

    def look_up_reference(name: str, _read_content: Callable[[], bytes]) -> str:
        return stored.get(name, name)

    addons = tuple(_replace_files(addon, Path(), look_up_reference) for addon in cluster.addons)
    return replace(cluster, addons=addons)


def _replace_files(addon: Addon, directory: Path, replacement: _Replacement) -> Addon:
    """Return the add-on, pinned, with what `replacement` returns in place of each file that is not stored yet.

    Inline values count as a file too, and become the last values file.
    """
    prefix = f"add-on {addon.name}:"

    def new_path(field: str, path: str, read_file: Callable[[Path], bytes]) -> str:
        if is_stored(path):
            return path
        return replacement(f"{prefix} {field}", lambda: read_file(directory / path))

    inline_values: list[str] = []
    if addon.values:
        inline_values.append(replacement(f"{prefix} values", lambda: document.encode(addon.values)))
    manifest_paths = tuple(
        new_path(f"manifests[{index}]", path, _read_manifests) for index, path in enumerate(addon.manifests)
    )
    chart = addon.chart
    if chart and chart.path:
        chart = replace(chart, path=new_path("chart", chart.path, _read_chart))
    values_paths = [
        new_path(f"valuesFiles[{index}]", path, read_values) for index, path in enumerate(addon.values_files)
    ]
    return replace(
        pinned(addon), manifests=manifest_paths, chart=chart, values={}, values_files=(*values_paths, *inline_values)
    )


def _read_manifests(path: Path) -> bytes:
    """Pack a file, or the manifests in a directory in the order of their names, as `kubectl apply -f` reads them."""
    files = manifests.files(path)
    if not files:
        raise InvalidInput(f"{path} has no .yaml, .yml or .json files", _HINT)
    content = bytearray()
    for file in files:
        content += manifests.read(file).encode()
        user_files.require_within(len(content), kubectl_yaml.MAX_EXPANDED_BYTES, f"{path}, with its aliases expanded,")
    return gzip.compress(content, mtime=0)


def pack(objects: Iterable[document.Object]) -> bytes:
    """Return objects in the form of a stored entry of `manifests`."""
    return gzip.compress(b"".join(document.encode(api_object) + b"\n" for api_object in objects), mtime=0)


def read_values(path: Path) -> bytes:
    """Return a values file in UTF-8. Raises InvalidInput unless each of its documents is a mapping or empty."""
    content = user_files.read_bytes(path, MAX_BYTES, _HINT)
    if not all(values is None or isinstance(values, dict) for values in manifests.documents(content, str(path))):
        raise InvalidInput(f"{path} is not a mapping of values", "write the values as key: value")
    return kubectl_yaml.as_text(content).encode()


def _read_chart(path: Path) -> bytes:
    """Return the archive of a chart that is given as a directory or as a .tgz file."""
    if file_status.is_dir(path):
        return _archive_chart(path)
    content = user_files.read_bytes(path, MAX_BYTES, _HINT)
    if not content.startswith(_GZIP_MAGIC):
        raise InvalidInput(f"{path} is not a chart archive", "name a chart's directory, or its .tgz file")
    return content


def _archive_chart(directory: Path) -> bytes:
    """Pack a chart's directory without times or owners, so that the same files always give the same bytes."""
    if not file_status.is_file(directory / "Chart.yaml"):
        raise InvalidInput(f"{directory} is not a chart: it has no Chart.yaml", _HINT)
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for file in _chart_files(directory):
            content = user_files.read_bytes(file, _MAX_UNPACKED_BYTES)
            info = tarfile.TarInfo(f"chart/{file.relative_to(directory)}")
            info.size = len(content)
            tar.addfile(info, io.BytesIO(content))
            if archive.tell() > _MAX_UNPACKED_BYTES:
                hint = "list the files that the chart does not need in .helmignore"
                raise InvalidInput(f"{directory} is larger than the limit of {_MAX_UNPACKED_BYTES >> 20} MiB", hint)
    return gzip.compress(archive.getvalue(), mtime=0)


def _chart_files(root: Path) -> Iterator[Path]:
    """Yield a chart's files, without those that its .helmignore matches. Helm does not apply that to an archive."""
    rules = _read_ignore_rules(root)

    def is_ignored(path: Path) -> bool:
        return any(_matches_rule(path, root, rule) for rule in rules)

    def raise_error(error: OSError) -> None:
        raise error

    for parent, directories, names in os.walk(root, onerror=raise_error, followlinks=True):
        # os.walk enters only the directories that remain in this list.
        directories[:] = sorted(name for name in directories if not is_ignored(Path(parent, name)))
        for name in sorted(names):
            file = Path(parent, name)
            if file_status.is_file(file) and not is_ignored(file):
                yield file


def _read_ignore_rules(root: Path) -> list[str]:
    """Return the default rules and those of the chart's .helmignore, without comments (#) and negations (!)."""
    rules = list(_ALWAYS_IGNORED)
    helmignore = root / ".helmignore"
    if file_status.is_file(helmignore):
        for line in user_files.read_text(helmignore).splitlines():
            rule = line.strip()
            if rule and not rule.startswith(("#", "!")):
                rules.append(rule)
    return rules


def _matches_rule(path: Path, root: Path, rule: str) -> bool:
    """Return whether a rule of .helmignore matches a file or directory of the chart at `root`.

    A rule with a leading or inner slash matches the path from `root`, and any other rule matches only the name. A
    trailing slash limits the rule to directories.
    """
    parts = path.relative_to(root).parts
    if "/" not in rule.rstrip("/"):
        parts = parts[-1:]
    patterns = rule.strip("/").split("/")
    if len(parts) != len(patterns):
        return False
    if not all(fnmatchcase(part, pattern) for part, pattern in zip(parts, patterns, strict=True)):
        return False
    return file_status.is_dir(path) or not rule.endswith("/")
