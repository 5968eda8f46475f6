"""Control-plane hosts that get their power back together start etcd a moment apart.

A member binds its ports, asks the others for a hash of their data (InitialCorruptCheck), and answers only after that.
Those that start within the same second wait for each other, 7 s for each peer, and compare nothing. One that finds the
others' ports closed, or served, goes on at once (etcd 3.6: "failed hash kv request" in its log).
"""

from __future__ import annotations

from kubefort.model.spec import NodeSpec

from kubefort_agent.host.systemd import UNITS
from kubefort_agent.resources import File, Link, Resource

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
    """A pause before whatever starts etcd on a control-plane host, at boot only.

    The first by name has the longest: it is mostly the coordinator's host, and late already with more to start.
    """
    rank = spec.control_planes()[::-1].index(spec.node)
    if rank == 0 or spec.cluster.external_etcd:
        return ()
    # A pause that passes while containerd starts would be none.
    after = "network.target" if spec.cluster.component("etcd").run_mode == "systemd" else "containerd.service"
    return (
        File(UNITS / NAME, _UNIT.format(after=after, seconds=rank * STAGGER_S).encode()),
        Link(UNITS / "multi-user.target.wants" / NAME, str(UNITS / NAME)),
    )
