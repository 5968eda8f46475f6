"""Stagger the start of etcd on control-plane hosts that boot at the same time, for example after a power failure.

A member binds its ports, asks its peers for a hash of their data (InitialCorruptCheck), and only then responds. Members
that start within the same second wait 7 s for each peer and compare nothing. A member that finds its peers' ports
closed or serving continues at once (etcd 3.6 logs "failed hash kv request").
"""

from kubefort.model.hosts.spec import NodeSpec

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.file import File
from kubefort_agent.core.resources.link import Symlink
from kubefort_agent.system.systemd import UNITS

STAGGER_S = 3
NAME = "kubefort-stagger.service"

_UNIT = """\
[Unit]
Description=Let the etcd members of other hosts start first (Kubefort)
After={after}
Before=etcd.service kubelet.service docker.service

[Service]
Type=oneshot
ExecStart=/bin/sleep {seconds}
"""


def stagger(spec: NodeSpec) -> tuple[Resource, ...]:
    """Return a unit that delays the start of etcd on a control-plane host, at boot only.

    The first host by name waits longest: it usually runs the coordinator, so it has more to start and is late anyway.
    """
    start_order = list(reversed(spec.control_planes()))
    rank = start_order.index(spec.node)
    if rank == 0 or spec.cluster.external_etcd:
        return ()
    # A delay that elapses while containerd is starting would have no effect.
    after = "network.target" if spec.cluster.component("etcd").run_mode == "systemd" else "containerd.service"
    return (
        File(UNITS / NAME, _UNIT.format(after=after, seconds=rank * STAGGER_S).encode()),
        Symlink(UNITS / "multi-user.target.wants" / NAME, str(UNITS / NAME)),
    )
