"""Control-plane hosts agree on the order in which they start etcd after a boot."""

import msgspec
from kubefort.model.hosts.spec import Node
from kubefort_agent.core.components.stagger import stagger
from kubefort_agent.core.resources.file import File
from kubefort_agent.main import parser

from tests.support.agent.specs import make_cluster, make_spec


def test_all_hosts_but_the_first_wait_in_the_same_order() -> None:
    nodes = [Node("a", "10.0.0.9", "worker"), *(Node(f"cp{n}", f"10.0.0.{n}", "control-plane") for n in (1, 2, 3))]
    orders = {}
    for node in nodes[1:]:
        peers = tuple(each for each in reversed(nodes) if each != node)
        spec = msgspec.structs.replace(make_spec(make_cluster()), node=node, peers=peers)
        for unit in (each for each in stagger(spec) if isinstance(each, File)):
            (command,) = (line for line in unit.content.decode().splitlines() if line.startswith("ExecStart=-"))
            options = parser().parse_args(command.split()[1:])
            orders[options.address] = options.members
    order = ["10.0.0.3", "10.0.0.2", "10.0.0.1"]
    assert orders == {"10.0.0.1": order, "10.0.0.2": order}
