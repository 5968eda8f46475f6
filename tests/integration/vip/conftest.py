import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.netns.hosts import Lab


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    if os.geteuid() != 0 or not shutil.which("ip"):
        pytest.fail("network namespaces need root and iproute2: run `make integration` as root")
    created = Lab(tmp_path)
    try:
        yield created
    finally:
        created.close()


@pytest.fixture
def keepalived() -> str:
    binary = shutil.which("keepalived")
    if binary is None:
        pytest.fail("keepalived is not installed: `make integration` installs it")
    return binary
