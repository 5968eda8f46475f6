"""Releases: directories with the packages of one version of Kubefort and their SHA256SUMS."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from kubefort.errors import InvalidInput
from kubefort.model.hosts.spec import Artifact
from kubefort.system import file_status, untrusted_files, user_files
from kubefort.system.signatures import SignedFile

SUMS = "SHA256SUMS"
MAX_SUMS_BYTES = 64 << 10
HINT = f"specify a directory that contains the packages of one release and their {SUMS}"
SIGN_HINT = (
    "get the signed packages, or sign them with `openssl dgst -sha256 -sign KEY -out SHA256SUMS.sig SHA256SUMS`; "
    "then pass them with --packages"
)
_LINE = re.compile(
    r"(?P<sha256>[0-9a-f]{64}) [ *]"
    r"(?P<file>kubefort[-_](?P<version>[0-9][0-9A-Za-z.+~]{0,63})(?:_\w{1,32}\.deb|-\d{1,8}\.\w{1,32}\.rpm))",
    re.ASCII,
)
_WHEEL_LINE = re.compile(
    r"(?P<sha256>[0-9a-f]{64}) [ *](?P<file>kfctl-(?P<version>[0-9][0-9A-Za-z.+]{0,63})-py3-none-any\.whl)"
)


@dataclass(frozen=True)
class Release:
    """The packages that `sums` lists and that exist. `signer` is the fingerprint of the key, if one was required."""

    version: str
    packages: tuple[Artifact, ...]
    sums: SignedFile
    signer: str

    def verify_package(self, package: Artifact, copy: Path | None = None) -> None:
        """Raise InvalidInput unless a package has its listed checksum. The verified bytes are written to `copy`."""
        directory = self.sums.path.parent
        try:
            untrusted_files.verify(directory, package.name, package.sha256, package.size, copy)
        except OSError as error:
            raise InvalidInput(f"cannot read or copy {directory / package.name}: {error.strerror}", HINT) from error
        except InvalidInput as error:
            message = f"{directory / package.name} does not match its checksum in {SUMS}"
            raise InvalidInput(message, "copy the file again") from error


def listed(sums: SignedFile, *, with_wheel: bool = False) -> list[re.Match[str]]:
    """Return the lines that name a package or, if wanted, kfctl's wheel, with the groups sha256, file and version."""
    lines = user_files.decode(sums.content, SUMS).splitlines()
    matches = [_LINE.fullmatch(line) for line in lines]
    if with_wheel:
        matches += [_WHEEL_LINE.fullmatch(line) for line in lines]
    return [match for match in matches if match is not None]


def read_release(directory: Path, keys: Sequence[str] = (), *, with_wheel: bool = False) -> Release:
    """Read a release's SHA256SUMS. Raises InvalidInput, or Refused if there are `keys` and none of them signed it.

    kfctl's wheel counts as a package only `with_wheel`, because no host installs it.
    """
    packages: list[Artifact] = []
    versions: set[str] = set()
    try:
        sums = SignedFile.read(directory / SUMS, MAX_SUMS_BYTES)
        signer = sums.verify(keys, SIGN_HINT)
        for line in listed(sums, with_wheel=with_wheel):
            file = directory / line["file"]
            if file_status.is_taken(file):
                packages.append(Artifact("package", line["file"], line["sha256"], size=file.lstat().st_size))
                versions.add(line["version"])
    except OSError as error:
        raise InvalidInput(f"{directory / SUMS}: {error.strerror}", HINT) from error
    if len(versions) != 1:
        found_versions = " and ".join(sorted(versions)) or "no version"
        raise InvalidInput(f"{directory} has Kubefort packages of {found_versions} (expected one version)", HINT)
    (version,) = versions
    unique_packages = tuple(dict.fromkeys(packages))
    return Release(version, unique_packages, sums, signer)
