"""A CNI plugin that keeps a host's first pods from starting before network policies are enforced.

After a boot or a join, the kubelet starts the enforcer together with all other pods, and all traffic passes until the
enforcer has read the API. The runtime calls no CNI plugin for pods in the host's network, so the enforcer, kube-proxy
and the control plane never wait. It is a shell script because it runs for every pod, and must work without the agent.
"""

from dataclasses import dataclass
from pathlib import Path

from kubefort.model.network.policies import QUEUE

from kubefort_agent.core.resources.file import File
from kubefort_agent.core.resources.pod_attachments import BRIDGE
from kubefort_agent.system.network.policy_rules import QUEUES

PLUGIN = "kubefort-policy-wait"
CNI_VERSION = "0.3.1"
MAX_WAIT_S = 90
"""Less than the kubelet's runtimeRequestTimeout, after which it would try again, and wait again."""


def script(root: str = "", max_wait_s: int = MAX_WAIT_S) -> bytes:
    """Return the plugin. It must be the first of the chain, because it ignores the result of an earlier one.

    The bridge exists from the first pod of a boot on. So only the first pods wait, and a broken enforcer delays a host
    only once.
    """
    return f"""#!/bin/sh
# Written by Kubefort. The first pods after a boot wait up to {max_wait_s} s until network policies are enforced.
while read -r _; do :; done
case $CNI_COMMAND in
ADD) ;;
VERSION) echo '{{"cniVersion": "{CNI_VERSION}", "supportedVersions": ["{CNI_VERSION}"]}}'; exit 0 ;;
*) exit 0 ;;
esac
IFS=. read -r began _ </proc/uptime
now=$began
while [ $((now - began)) -lt {max_wait_s} ]; do
    [ -e {root}/sys/class/net/{BRIDGE} ] && break
    grep -qs '^ *{QUEUE} ' {root}{QUEUES} && break
    sleep 0.25
    IFS=. read -r now _ </proc/uptime
done
echo '{{"cniVersion": "{CNI_VERSION}"}}'
""".encode()


@dataclass(frozen=True)
class _PluginFile(File):
    """A plugin that is removed only after the CNI configuration has stopped naming it."""

    late: bool = True


def plugin(directory: str) -> File:
    """Return the plugin's file in a directory of CNI plugins."""
    return _PluginFile(Path(directory) / PLUGIN, script(), 0o755)
