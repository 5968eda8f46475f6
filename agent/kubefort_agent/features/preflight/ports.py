"""Check the ports that the components will listen on."""

import re

from kubefort.kubeadm.ports import of_host
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check
from kubefort.system.process import output_or_empty

from kubefort_agent.system import Host
from kubefort_agent.system.processes import listening


async def free(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that the ports are free (kubeadm: Port-NUMBER). The coordinator already listens on its own."""
    taken = await listening(host.root)
    checks = []
    for port in of_host(spec):
        must_be_free = port.protocol == "tcp" and port.owner not in ("coordinator", "node-ports")
        if must_be_free and port.number in taken:
            message = f"port {port.number} is in use by {await _describe_listener(port.number)}"
            hint = f"ss -ltnp 'sport = :{port.number}'   # find the process, then stop it"
            checks.append(Check(f"Port-{port.number}", "error", message, hint))
    return checks


async def _describe_listener(port: int) -> str:
    output = await output_or_empty("ss", "-H", "-l", "-t", "-n", "-p", f"sport = :{port}")
    match = re.search(r'users:\(\("([^"]+)",pid=(\d+)', output)
    return f"{match[1]} (process {match[2]})" if match else "another process"


CHECKS = {"Port": free}
