"""Run the real agent on a directory, managing only the operator's files.

python -m tests.support.fleet.file_agent DIRECTORY HOST COORDINATOR_ADDRESS
"""

import asyncio
import sys
from pathlib import Path
from unittest import mock

import msgspec
from kubefort.model.hosts.spec import NodeSpec
from kubefort.pki.identity import Identity
from kubefort.system import files, log, paths
from kubefort_agent import desired
from kubefort_agent.agent import Agent
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.host_files import OperatorFile
from kubefort_agent.features.preflight.registry import preflight
from kubefort_agent.system import Host
from kubefort_agent.system.facts import HostFacts

from tests.support.agent.reconciler import only


def operator_files(spec: NodeSpec, facts: HostFacts) -> tuple[Resource, ...]:
    """Derive all resources, so that this costs what it does on a real host, and keep the operator's files."""
    return tuple(each for each in desired.resources(spec, facts) if isinstance(each, OperatorFile))


async def run(directory: Path, name: str, coordinator: str) -> None:
    host = Host(directory / name)
    identities = msgspec.json.decode((directory / "identities.json").read_bytes(), type=dict[str, Identity])
    identities[name].save(host.path(paths.IDENTITY))
    files.write(host.path(paths.AGENT_CONFIG), f"coordinator: ['{coordinator}:{paths.FLEET_PORT}']\n")
    with mock.patch("kubefort_agent.system.facts.addresses", return_value=()):  # The enrolled address is made up.
        await Agent(only(operator_files), preflight, host.root).run()


if __name__ == "__main__":
    log.setup("info")
    asyncio.run(run(Path(sys.argv[1]), *sys.argv[2:]))
