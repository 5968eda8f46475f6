"""Download Helm charts, with the real helm."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Mapping
from pathlib import Path
from urllib.parse import urlsplit

import msgspec
import yaml

from kubefort.errors import InvalidInput, Unavailable
from kubefort.model.settings.addons import Chart
from kubefort.system.process import CommandFailed, run

TIMEOUT_S = 300


def pull_arguments(chart: Chart, directory: Path, mirrors: Mapping[str, str] = {}) -> list[str]:
    """Return helm's arguments to download a chart. `mirrors` maps the hosts of oci:// repositories to other URLs."""
    url = urlsplit(chart.repository.rstrip("/"))
    source = [chart.name, f"--repo={url.geturl()}"]
    if url.scheme == "oci":
        scheme, _, host = mirrors.get(url.netloc, f"https://{url.netloc}").partition("://")
        source = [f"oci://{host}{url.path}/{chart.name}", *(["--plain-http"] if scheme == "http" else [])]
    return ["pull", *source, f"--version={chart.version}", f"--destination={directory}"]


async def pull(helm: Path, chart: Chart, target: Path, mirrors: Mapping[str, str] = {}) -> None:
    """Download the archive of a chart from its repository to the file `target`, or into that existing directory.

    Raises Unavailable.
    """
    target.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=target.parent, prefix=".pull-") as work:
        try:
            await run(str(helm), *pull_arguments(chart, Path(work), mirrors), timeout=TIMEOUT_S)
        except CommandFailed as error:
            raise Unavailable(
                f"cannot download the chart {chart.name} {chart.version} from {chart.repository}: "
                f"{error.stderr.strip()[-1000:] or error.message}",
                "check the repository, the name, the version and the proxy (https_proxy)",
            ) from error
        archive = next(Path(work).iterdir())
        os.replace(archive, target / archive.name if target.is_dir() else target)


async def add_dependencies(helm: Path, directory: Path, mirrors: Mapping[str, str] = {}) -> list[str]:
    """Save the dependencies that a local chart lacks in its directory charts/, and return their names.

    Like `helm dependency build`, this follows Chart.lock; but it needs no `helm repo add`, and removes nothing.
    """
    if not directory.is_dir():
        return []
    rows = (await run(str(helm), "dependency", "list", str(directory))).stdout.splitlines()
    missing = {row.split()[0] for row in rows if row.split()[-1:] == ["missing"]}
    if not missing:
        return []
    locked = {
        dependency.name: dependency.version
        for dependency in _dependencies(directory, "Chart.lock", "requirements.lock")
    }
    wanted = {dependency.name: dependency for dependency in _dependencies(directory, "Chart.yaml", "requirements.yaml")}
    for name, each in wanted.items():
        if name not in missing:
            continue
        if each.repository.startswith("file://"):
            source = directory / each.repository.removeprefix("file://")
            await add_dependencies(helm, source, mirrors)
            await run(str(helm), "package", str(source), f"--destination={directory / 'charts'}")
        elif "://" in each.repository and "/" not in name:
            chart = Chart(repository=each.repository, name=name, version=locked.get(name, each.version))
            (directory / "charts").mkdir(exist_ok=True)
            await pull(helm, chart, directory / "charts", mirrors)
        else:
            raise InvalidInput(
                f"the chart {directory} lacks its dependency {name}", f"run `helm dependency build {directory}`"
            )
    return sorted(missing)


class _Dependency(msgspec.Struct):
    name: str
    version: str = ""
    repository: str = ""


def _dependencies(directory: Path, *names: str) -> list[_Dependency]:
    """Return the dependencies that these files list. helm has already validated the files."""
    paths = (path for name in names if (path := directory / name).is_file())
    documents = (yaml.load(path.read_bytes(), yaml.BaseLoader) or {} for path in paths)  # noqa: S506 - strings only
    return [msgspec.convert(each, _Dependency) for found in documents for each in found.get("dependencies") or ()]
