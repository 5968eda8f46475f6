"""Run the real agent on a directory, managing only the operator's files.

python -m tests.support.fleet.file_agent DIRECTORY HOST COORDINATOR_ADDRESS
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence
from pathlib import Path
from unittest import mock

import msgspec
from kubefort.model.spec import NodeSpec
from kubefort.pki.identity import Identity
from kubefort.system import files, log, paths
from kubefort_agent import desired
from kubefort_agent.components.probes import Probe
from kubefort_agent.host import Host
from kubefort_agent.host.facts import HostFacts
from kubefort_agent.preflight import preflight
from kubefort_agent.resources import Resource
from kubefort_agent.resources.host_files import OperatorFile
from kubefort_agent.service.agent import Agent


class OnlyFiles:
    """Derives all resources, so that this costs what it does on a real host, and keeps the operator's files."""

    def resources(self, spec: NodeSpec, facts: HostFacts) -> tuple[Resource, ...]:
        return tuple(each for each in desired.resources(spec, facts) if isinstance(each, OperatorFile))

    def probes(self, spec: NodeSpec) -> Sequence[Probe]:
        return ()


async def run(directory: Path, name: str, coordinator: str) -> None:
    host = Host(directory / name)
    identities = msgspec.json.decode((directory / "identities.json").read_bytes(), type=dict[str, Identity])
    identities[name].save(host.path(paths.IDENTITY))
    files.write(host.path(paths.AGENT_CONFIG), f"coordinator: ['{coordinator}:{paths.FLEET_PORT}']\n")
    with mock.patch("kubefort_agent.host.facts.addresses", return_value=()):  # The enrolled address is made up.
        await Agent(OnlyFiles(), preflight, host.root).run()


if __name__ == "__main__":
    log.setup("info")
    asyncio.run(run(Path(sys.argv[1]), *sys.argv[2:]))
