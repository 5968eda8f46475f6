"""Check the ports that the components will listen on."""

from __future__ import annotations

import re

from kubefort.kubeadm.names import PORTS
from kubefort.kubeadm.run_modes import run_modes
from kubefort.model.spec import NodeSpec
from kubefort.model.status import Check
from kubefort.system.process import CommandFailed, run

from kubefort_agent.host import Host
from kubefort_agent.host.processes import listening

EVERYWHERE = (10248, 10249, 10250, 10256)


async def free(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that the ports are free (kubeadm: Port-NUMBER)."""
    taken = listening(host.root)
    wanted = (*(port for name in run_modes(spec) for port in PORTS.get(name, ())), *EVERYWHERE)
    if spec.balancer is not None:
        wanted = (*wanted, spec.balancer.port)
    return [
        Check(
            f"Port-{port}",
            "error",
            f"port {port} is in use by {await _owner(port)}",
            f"ss -ltnp 'sport = :{port}'   # find the process, then stop it",
        )
        for port in wanted
        if port in taken
    ]


async def _owner(port: int) -> str:
    try:
        output = await run("ss", "-H", "-l", "-t", "-n", "-p", f"sport = :{port}", timeout=10)
    except CommandFailed:
        return "another process"
    match = re.search(r'users:\(\("([^"]+)",pid=(\d+)', output.stdout)
    return f"{match[1]} (process {match[2]})" if match else "another process"


CHECKS = {"Port": free}
