"""Check that the kernel can run the enforcer of network policies."""

import gzip
import platform
import re
from pathlib import Path

from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check
from kubefort.model.network.policies import KERNEL_CHECK, TURN_OFF
from kubefort.system import file_status

from kubefort_agent.features.preflight.machine import MODULE_PACKAGES, is_module_available
from kubefort_agent.system import Host
from kubefort_agent.system.packages import install_command

MODULES = {"CONFIG_NFT_QUEUE": "nft_queue", "CONFIG_NETFILTER_NETLINK_QUEUE": "nfnetlink_queue"}
"""Option of the kernel → its module. The kernel loads them on demand, so a host that loses one still converges."""
OPTIONS = (*MODULES, "CONFIG_NF_CONNTRACK_LABELS", "CONFIG_NETFILTER_NETLINK_GLUE_CT")


async def kernel_support(host: Host, spec: NodeSpec) -> list[Check]:
    """Check the kernel if the cluster enforces network policies."""
    if spec.cluster.network_policies != "enforced":
        return []
    return await can_enforce(host)


async def can_enforce(host: Host) -> list[Check]:
    """Check the kernel's options and modules. Without its configuration, only the modules can be checked."""
    instead = f"or, to allow all traffic between pods, {TURN_OFF}"
    options = _read_options(host.root)
    if options is not None:
        missing = [name for name in OPTIONS if name not in options]
        if missing:
            message = f"cannot enforce network policies: the kernel was built without {', '.join(missing)}"
            return [Check(KERNEL_CHECK, "error", message, f"install a kernel that has them;\n{instead}")]

    missing = []
    for option, module in MODULES.items():
        is_built_in = options is not None and options[option] == "y"
        if not is_built_in and not await is_module_available(host, module):
            missing.append(module)
    if not missing:
        return []
    message = f"cannot enforce network policies: kernel module {', '.join(missing)} not found"
    return [Check(KERNEL_CHECK, "error", message, f"{install_command(host, 'linux', **MODULE_PACKAGES)}\n{instead}")]


def _read_options(root: Path) -> dict[str, str] | None:
    """Return option → "y" or "m" for the running kernel, or None if the host does not have its configuration."""
    release = platform.release()
    for name in ("proc/config.gz", f"boot/config-{release}", f"lib/modules/{release}/config"):
        path = root / name
        if file_status.is_file(path):
            content = path.read_bytes()
            if path.suffix == ".gz":
                content = gzip.decompress(content)
            return dict(re.findall(r"^(CONFIG_\w+)=([ym])$", content.decode(errors="replace"), re.MULTILINE))
    return None


CHECKS = {KERNEL_CHECK: kernel_support}
