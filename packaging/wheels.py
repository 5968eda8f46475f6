"""Download, unpack and describe the wheels that wheels.txt pins."""

import email
import re
import sys
import zipfile
from pathlib import Path, PurePosixPath

from kubefort.errors import KubefortError
from kubefort.system import files
from kubefort.system.process import run
from packaging.licenses import InvalidLicenseExpression, canonicalize_license_expression

from sbom import Component

HERE = Path(__file__).resolve().parent
PINS = HERE / "wheels.txt"
# manylinux_2_28 is the glibc of Debian 10, Ubuntu 20.04 and EL 8; some wheels use the older tags.
PLATFORMS = ("manylinux_2_28", "manylinux_2_26", "manylinux_2_17", "manylinux2014")
EXCLUDED_DIRECTORIES = frozenset({"tests", "SelfTest", "__pycache__", "example", "example2", "standard_registries"})
"""The last three are stevedore's examples, and sushy's message catalogs, which the BMC client does not use."""
EXCLUDED_SUFFIXES = (".pyi", ".pxd", ".pyx", ".pxi", ".c", ".cc", ".h", ".js", "py.typed")
LICENSES = {
    "3-Clause BSD License": "BSD-3-Clause",
    "Apache 2.0": "Apache-2.0",
    "Apache License 2.0": "Apache-2.0",
    "License :: OSI Approved :: Apache Software License": "Apache-2.0",
    "License :: OSI Approved :: MIT License": "MIT",
    "The MIT License (MIT)": "MIT",
}
"""SPDX expressions for the wheels that state their license in other words."""


def pinned(path: Path = PINS) -> dict[str, list[str]]:
    """Return {"name==version": its --hash options} for a requirements file. Names are in lower case, with hyphens."""
    lines = (line.split("#")[0].split() for line in path.read_text().replace("\\\n", " ").splitlines())
    return {words[0].lower().replace("_", "-"): words[1:] for words in lines if words}


def wanted(entry: str) -> bool:
    """Return whether a file in a wheel is needed at run time. Tests, stubs and C sources are not."""
    if ".dist-info/" in entry:
        return entry.endswith(".dist-info/METADATA")
    return not (EXCLUDED_DIRECTORIES & set(PurePosixPath(entry).parts[:-1]) or entry.endswith(EXCLUDED_SUFFIXES))


def place(entry: str) -> str | None:
    """Return the install path of a file in a wheel, or None for scripts and other data that is not installed."""
    top, _, rest = entry.partition("/")
    if not top.endswith(".data"):
        return entry
    scheme, _, inner = rest.partition("/")
    return inner if scheme in ("purelib", "platlib") else None


def unpack(wheel: Path, directory: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        for info in archive.infolist():
            name = place(info.filename)
            if info.is_dir() or name is None or not wanted(name):
                continue
            target = directory / name
            if not target.resolve().is_relative_to(directory.resolve()):
                sys.exit(f"{wheel.name} contains {info.filename}, which is outside the target directory")
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_bytes(archive.read(info))


def describe(wheel: Path) -> Component:
    """Return a wheel's name, version and license. Raises KubefortError if the license is unknown."""
    with zipfile.ZipFile(wheel) as archive:
        names = sorted(name for name in archive.namelist() if ".dist-info/" in name and not name.endswith("/"))
        metadata = email.message_from_bytes(archive.read(next(name for name in names if name.endswith("/METADATA"))))
        legal = (name for name in names if re.search("licen[sc]e|copying|notice", name, re.IGNORECASE))
        texts = tuple(archive.read(name).decode(errors="replace") for name in legal)
    name, version = re.sub(r"[-_.]+", "-", metadata["Name"]).lower(), metadata["Version"]
    fields = [each for field in ("License-Expression", "License", "Classifier") for each in metadata.get_all(field, [])]
    for stated in (*fields, *(text.partition("\n")[0] for text in texts[:1])):
        try:
            expression = canonicalize_license_expression(LICENSES.get(stated, stated))
        except InvalidLicenseExpression:
            continue
        return Component(name, version, f"pkg:pypi/{name}@{version}", files.sha256(wheel), expression, texts)
    raise KubefortError(f"cannot identify the license of {wheel.name}", "add its wording to LICENSES in wheels.py")


async def download(python: str, machine: str, directory: Path) -> list[Path]:
    """Download exactly the pinned wheels for a Python version and an architecture. pip verifies their hashes."""
    await run(
        *(sys.executable, "-m", "pip", "download", "--quiet", "--disable-pip-version-check", "--no-deps"),
        *("--only-binary=:all:", "--implementation", "cp", "--python-version", python),
        *(word for platform in PLATFORMS for word in ("--platform", f"{platform}_{machine}")),
        *("--dest", str(directory), "--require-hashes", "--requirement", str(PINS)),
        timeout=1800,
    )
    return sorted(directory.glob("*.whl"))
