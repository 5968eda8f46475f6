"""Run real processes on a clock that a test can set, with libfaketime. The machine's own clock never changes.

Run as a module, this is a real agent for the host below a root directory. It manages only CERTIFICATES.
"""

import asyncio
import contextlib
import os
import sys
from collections.abc import AsyncIterator
from pathlib import Path

from kubefort.model.hosts.spec import NodeSpec
from kubefort.system import files
from kubefort_agent.agent import Agent
from kubefort_agent.core.reconcile import reconciler
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.certificate import CertificateFiles
from kubefort_agent.core.resources.kubeconfig import Kubeconfig

from tests.lab import debian
from tests.support.agent.certificates import ADMIN, CA, CLIENT, KUBELET
from tests.support.agent.reconciler import only
from tests.support.coordinator.agent import no_checks

MINUTE, HOUR, DAY, YEAR = 60, 3600, 86400, 365 * 86400
CERTIFICATES = (CLIENT, KUBELET, ADMIN)


class Clock:
    """The wall clock of the processes that it starts. Their monotonic clock stays real, as it does on a host."""

    def __init__(self, file: Path, ahead_s: int = 0) -> None:
        self._file = file
        self.set(ahead_s)

    def set(self, ahead_s: int) -> None:
        files.write(self._file, f"{ahead_s:+d}\n")

    @contextlib.asynccontextmanager
    async def python(self, *arguments: object, stdout: int | None = None) -> AsyncIterator[asyncio.subprocess.Process]:
        """Run Python with these arguments while the context is open."""
        (library,) = debian.unpacked("bookworm", "libfaketime").rglob("libfaketimeMT.so.1")
        environment = {
            "LD_PRELOAD": str(library),
            "FAKETIME_TIMESTAMP_FILE": str(self._file),
            "FAKETIME_NO_CACHE": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
            "FAKETIME_FORCE_MONOTONIC_FIX": "0",
            "NO_FAKE_STAT": "1",
        }
        argv, root = map(str, arguments), Path(__file__).parents[2]
        process = await asyncio.create_subprocess_exec(
            sys.executable, *argv, env=os.environ | environment, cwd=root, stdout=stdout
        )
        try:
            yield process
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()


def _resources(spec: NodeSpec, facts: object) -> tuple[Resource, ...]:
    pairs = (CertificateFiles(each, "ECDSA-P256") for each in CERTIFICATES if each.path)
    return (*pairs, Kubeconfig(ADMIN, "ECDSA-P256", "https://192.0.2.1:6443", "kubernetes", CA))


async def _agent(root: Path) -> None:
    reconciler.TICK, Resource.check_interval_s = 0.1, 0.0
    await Agent(only(_resources), no_checks, root).run()


if __name__ == "__main__":
    asyncio.run(_agent(Path(sys.argv[1])))
