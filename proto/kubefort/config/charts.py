"""Download Helm charts, with the real helm."""

import asyncio
import os
import tempfile
import time
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from urllib.parse import urlsplit

import msgspec
import yaml

from kubefort.errors import InvalidInput, Unavailable
from kubefort.model.settings.addons import Chart
from kubefort.system import file_status
from kubefort.system.process import CommandFailed, run

TIMEOUT_S = 300
RETRY_PAUSES_S: tuple[float, ...] = (0.5, 2.0)
"""The pause before each further attempt at a download."""
RETRY_WINDOW_S = 60.0
"""A download that fails later than this after its first attempt began is not repeated."""


async def with_retries[T](download: Callable[[], Awaitable[T]], failures: tuple[type[Exception], ...]) -> T:
    """Run `download`, repeat it after any of `failures`, and raise the last one if no attempt succeeds.

    helm's exit code is the same for a wrong name and a lost connection, so every failure gets the few attempts.
    """
    deadline = time.monotonic() + RETRY_WINDOW_S
    for pause_s in RETRY_PAUSES_S:
        try:
            return await download()
        except failures:
            if time.monotonic() >= deadline:
                raise
        await asyncio.sleep(pause_s)
    return await download()


def pull_arguments(chart: Chart, directory: Path, mirrors: Mapping[str, str] = {}) -> list[str]:
    """Return helm's arguments to download a chart. `mirrors` maps the hosts of oci:// repositories to other URLs."""
    url = urlsplit(chart.repository.rstrip("/"))
    if url.scheme == "oci":
        registry_url = mirrors.get(url.netloc, f"https://{url.netloc}")
        scheme, _, host = registry_url.partition("://")
        source = [f"oci://{host}{url.path}/{chart.name}"]
        if scheme == "http":
            source.append("--plain-http")
    else:
        source = [chart.name, f"--repo={url.geturl()}"]
    return ["pull", *source, f"--version={chart.version}", f"--destination={directory}"]


async def pull(helm: Path, chart: Chart, target: Path, mirrors: Mapping[str, str] = {}) -> None:
    """Download the archive of a chart from its repository to the file `target`, or into that existing directory.

    Raises Unavailable if the last attempt fails too.
    """
    await with_retries(lambda: _pull_once(helm, chart, target, mirrors), (Unavailable,))


async def _pull_once(helm: Path, chart: Chart, target: Path, mirrors: Mapping[str, str]) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=target.parent, prefix=".pull-") as staging:
        try:
            await run(str(helm), *pull_arguments(chart, Path(staging), mirrors), timeout=TIMEOUT_S)
        except CommandFailed as error:
            raise Unavailable(
                f"cannot download the chart {chart.name} {chart.version} from {chart.repository}: "
                f"{error.stderr.strip()[-1000:] or error.message}",
                "check the name and the proxy (https_proxy); for another version or a mirror, set the add-on's "
                "`version` or `chart` in cluster.yaml, or pass --registry-mirror for an oci:// repository",
            ) from error
        archive = next(Path(staging).iterdir())
        os.replace(archive, target / archive.name if file_status.is_dir(target) else target)


async def add_dependencies(helm: Path, directory: Path, mirrors: Mapping[str, str] = {}) -> list[str]:
    """Save the dependencies that a local chart lacks in its directory charts/, and return their names.

    Like `helm dependency build`, this follows Chart.lock; but it needs no `helm repo add`, and removes nothing.
    """
    if not file_status.is_dir(directory):
        return []
    missing = await _missing_dependencies(helm, directory)
    if not missing:
        return []
    locked = _read_dependencies(directory, "Chart.lock", "requirements.lock")
    declared = _read_dependencies(directory, "Chart.yaml", "requirements.yaml")
    charts_directory = directory / "charts"
    for name, dependency in declared.items():
        if name not in missing:
            continue
        if dependency.repository.startswith("file://"):
            source = directory / dependency.repository.removeprefix("file://")
            await add_dependencies(helm, source, mirrors)
            await run(str(helm), "package", str(source), f"--destination={charts_directory}")
        elif "://" in dependency.repository and "/" not in name:
            # A dependency that is not in the lock file gets the version or range that the chart declares.
            version = locked.get(name, dependency).version
            charts_directory.mkdir(exist_ok=True)
            await pull(
                helm, Chart(repository=dependency.repository, name=name, version=version), charts_directory, mirrors
            )
        else:
            raise InvalidInput(
                f"the chart {directory} lacks its dependency {name}", f"run `helm dependency build {directory}`"
            )
    return sorted(missing)


async def _missing_dependencies(helm: Path, directory: Path) -> set[str]:
    """Return the names of the dependencies whose status in `helm dependency list` is "missing"."""
    listing = await run(str(helm), "dependency", "list", str(directory))
    missing: set[str] = set()
    for row in listing.stdout.splitlines():
        # NAME VERSION REPOSITORY STATUS
        columns = row.split()
        if columns and columns[-1] == "missing":
            missing.add(columns[0])
    return missing


class _Dependency(msgspec.Struct):
    name: str
    version: str = ""
    repository: str = ""


def _read_dependencies(directory: Path, *file_names: str) -> dict[str, _Dependency]:
    """Return the dependencies that those of the files list that exist, by name. helm has validated the files."""
    dependencies: dict[str, _Dependency] = {}
    for file_name in file_names:
        path = directory / file_name
        if not file_status.is_file(path):
            continue
        document = yaml.load(path.read_bytes(), yaml.BaseLoader) or {}  # noqa: S506 - strings only
        for entry in document.get("dependencies") or ():
            dependency = msgspec.convert(entry, _Dependency)
            dependencies[dependency.name] = dependency
    return dependencies
