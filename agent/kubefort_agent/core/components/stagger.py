"""Start the etcd members in a fixed order if their hosts boot together. See kubefort_agent.wait_for_etcd."""

from kubefort.model.hosts.spec import NodeSpec

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.file import File
from kubefort_agent.core.resources.link import Symlink
from kubefort_agent.system.systemd import UNITS

UNIT_FILE = UNITS / "kubefort-stagger.service"
LINK = UNITS / "multi-user.target.wants" / UNIT_FILE.name

# With "-", the host also starts if the package is broken or was removed.
_UNIT = """\
[Unit]
Description=Let the etcd members of other hosts start first (Kubefort)
After=network.target
Before=etcd.service kubelet.service docker.service

[Service]
Type=oneshot
ExecStart=-/usr/sbin/kubefort-agent wait-for-etcd {own_address} {start_order}
TimeoutStartSec=2min
"""


def stagger(spec: NodeSpec) -> tuple[Resource, ...]:
    """Return a unit that holds back etcd on a control-plane host until the earlier members respond, at boot only."""
    start_order = list(reversed(spec.control_planes()))
    if start_order[0] == spec.node or spec.cluster.external_etcd:
        return ()
    unit = _UNIT.format(own_address=spec.node.address, start_order=" ".join(node.address for node in start_order))
    return (File(UNIT_FILE, unit.encode()), Symlink(LINK, str(UNIT_FILE)))
