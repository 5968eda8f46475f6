"""Download and unpack the conda-forge packages that python.txt pins, without conda.

A .conda file is a zip archive of two zstd-compressed tar archives: the files, and their description in info/.
Source: conda's documentation, "Package file format".
"""

import hashlib
import json
import os
import re
import tarfile
import urllib.request
import zipfile
from dataclasses import dataclass
from pathlib import Path

from kubefort.errors import KubefortError
from kubefort.system import files

from sbom import Component

PINS = Path(__file__).resolve().parent / "python.txt"
CHANNEL = "https://conda.anaconda.org/conda-forge"
SUBDIRS = {"x86_64": "linux-64", "aarch64": "linux-aarch64"}
DESCRIPTION = re.compile(r"licenses/|^info/(index|paths)\.json$")


@dataclass(frozen=True)
class Pin:
    """A package: `path` is SUBDIR/NAME-VERSION-BUILD.conda, and `sha256` is in hex."""

    sha256: str
    path: str


def pinned(machine: str) -> list[Pin]:
    pins = (Pin(*line.split()) for line in PINS.read_text().splitlines() if line and not line.startswith("#"))
    return [pin for pin in pins if pin.path.startswith(f"{SUBDIRS[machine]}/")]


def download(pin: Pin, directory: Path) -> Path:
    """Return the verified package file, which is kept in `directory`. Raises KubefortError."""
    target = directory / pin.sha256
    if target.exists() and files.sha256(target) == pin.sha256:
        return target
    url = f"{os.environ.get('KUBEFORT_CONDA_CHANNEL', CHANNEL)}/{pin.path}"
    try:
        with urllib.request.urlopen(url, timeout=120) as response:
            content = response.read()
    except OSError as error:
        raise KubefortError(f"cannot download {url}: {error}", "set KUBEFORT_CONDA_CHANNEL to use a mirror") from error
    if (found := hashlib.sha256(content).hexdigest()) != pin.sha256:
        raise KubefortError(f"{url} has the SHA-256 {found} (expected {pin.sha256})")
    files.write(target, content)
    return target


def unpack(pin: Pin, archive: Path, target: Path) -> tuple[Component, set[str]]:
    """Extract a package into `target`. Return its description, and the build directories that its files name."""
    info: dict[str, bytes] = {}
    with zipfile.ZipFile(archive) as outer:
        for name in (name for name in outer.namelist() if name.endswith(".tar.zst")):
            with outer.open(name) as compressed, tarfile.open(fileobj=compressed, mode="r|zst") as tar:
                for member in tar:
                    if member.name.startswith(("bin/", "lib/")):
                        tar.extract(member, target, filter="tar")
                    elif member.isfile() and DESCRIPTION.search(member.name) and (file := tar.extractfile(member)):
                        info[member.name] = file.read()
    index, paths = json.loads(info.pop("info/index.json")), json.loads(info.pop("info/paths.json"))["paths"]
    query = f"build={index['build']}&channel=conda-forge&subdir={index['subdir']}&type=conda"
    purl = f"pkg:conda/{index['name']}@{index['version']}?{query}"
    texts = tuple(text.decode(errors="replace") for _, text in sorted(info.items()))
    component = Component(index["name"], index["version"], purl, pin.sha256, index["license"], texts)
    return component, {each["prefix_placeholder"] for each in paths if "prefix_placeholder" in each}
