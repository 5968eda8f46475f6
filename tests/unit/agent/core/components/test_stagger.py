"""Control-plane hosts start etcd at different times after boot."""

import msgspec
from kubefort.model.hosts.spec import Node
from kubefort_agent.core.components.stagger import stagger
from kubefort_agent.core.resources.file import File

from tests.support.agent.specs import make_cluster, make_spec


def test_each_control_plane_host_waits_longer_than_the_next() -> None:
    nodes = [Node("a", "10.0.0.9", "worker"), *(Node(f"cp{n}", f"10.0.0.{n}", "control-plane") for n in (1, 2, 3))]
    pauses = []
    for node in nodes[1:]:
        peers = tuple(each for each in reversed(nodes) if each != node)
        spec = msgspec.structs.replace(make_spec(make_cluster()), node=node, peers=peers)
        pauses.append([each.content.split()[-1] for each in stagger(spec) if isinstance(each, File)])
    assert pauses == [[b"6"], [b"3"], []]
