"""Report which containerd the host uses, and warn if a containerd package is installed next to the bundle's."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from pathlib import Path

from kubefort import findings
from kubefort.model.runtimes import version_of
from kubefort.model.spec import NodeSpec
from kubefort.model.status import RuntimeStatus
from kubefort.system.process import CommandFailed

from kubefort_agent.core.components.bundled_runtime import from_bundle
from kubefort_agent.core.reconcile.report import Report
from kubefort_agent.system.fingerprint import fingerprint
from kubefort_agent.system.runtimes import installations

INTERVAL_S = 10.0


class RuntimeWatch:
    def __init__(self, report: Report, spec: Callable[[], NodeSpec | None], root: Path = Path("/")) -> None:
        self._report, self._spec, self._root = report, spec, root
        self._own: tuple[object, str] = (None, "")

    async def run(self) -> None:
        """Check periodically until cancelled."""
        while True:
            with contextlib.suppress(CommandFailed, OSError):  # the package manager is replacing the binary
                await self.check()
            await asyncio.sleep(INTERVAL_S)

    async def check(self) -> None:
        """Check once. containerd is run only if its binary has changed."""
        binary = installations.own_binary("containerd")
        token = binary and fingerprint(binary)
        if token != self._own[0]:
            self._own = (token, await installations.own_containerd_version())
        spec, own, installed = self._spec(), self._own[1], installations.installed(self._root)
        bundled = ""
        if spec is not None and "containerd" in installed.bundled & from_bundle(spec.running, installed):
            bundled = version_of("containerd", spec.running.artifacts)
        self._report.runtime(RuntimeStatus(own, bundled, installations.has_unit_file("docker.service", self._root)))
        unused = bundled and binary and spec and spec.cluster.container_runtime.source == "auto"
        warning = findings.UNUSED_CONTAINERD.check(
            f"{binary} ({own}) is installed but not used; Kubernetes and Docker use the bundle's containerd {bundled}"
        )
        self._report.warn("container runtime", (warning,) if unused else ())
