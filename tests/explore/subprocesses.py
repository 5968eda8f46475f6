"""Subprocesses of simulated code. They really run, but take no simulated time."""

import shutil
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

_SYSTEM_DIRECTORIES = ("/bin/", "/sbin/", "/usr/bin/", "/usr/sbin/")


@dataclass
class Subprocess:
    """Stands in for asyncio's Process."""

    popen: subprocess.Popen[bytes]

    @property
    def pid(self) -> int:
        return self.popen.pid

    @property
    def returncode(self) -> int | None:
        return self.popen.returncode

    async def communicate(self, stdin: bytes | None = None) -> tuple[bytes, bytes]:
        return self.popen.communicate(stdin)

    async def wait(self) -> int:
        return self.popen.wait()


async def start(*argv: str, env: Mapping[str, str], limit: int, **options: Any) -> Subprocess:
    """Stand in for asyncio.create_subprocess_exec. A simulated host must not run the systemctl of this machine."""
    executable = shutil.which(argv[0], path=env.get("PATH")) or ""
    assert not executable.startswith(_SYSTEM_DIRECTORIES), f"{executable} is not simulated: put a script in PATH"
    return Subprocess(subprocess.Popen(argv, env=env, **options))
