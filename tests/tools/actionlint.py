"""Check the GitHub workflows with actionlint, and their scripts with ShellCheck. Both come from conda-forge."""

import subprocess
import sys
from functools import partial
from pathlib import Path

from tests.lab import conda
from tests.lab.paths import build_once, cache
from tests.support.paths import REPOSITORY

ACTIONLINT = conda.Package(
    "actionlint-1.7.12-h8bc977c_0.conda", "1fff5ee0d83045ef90104ca83f52b4c44feb4ab2036fc7903fe9733f50721209"
)
SHELLCHECK = conda.Package(
    "shellcheck-0.11.0-ha770c72_1.conda", "09335c4ce927c3c47ffbe4f13c18b21cc0bf7b661dba8f7caba699f9e9f26bf3"
)


def binary(package: conda.Package) -> Path:
    directory = build_once(cache() / "linters" / package.filename, partial(conda.unpack, package))
    return directory / "bin" / package.filename.partition("-")[0]


if __name__ == "__main__":
    workflows = sorted(REPOSITORY.glob(".github/workflows/*"))
    sys.exit(subprocess.call([binary(ACTIONLINT), f"-shellcheck={binary(SHELLCHECK)}", "-pyflakes=", *workflows]))
