"""Three real etcd members, each in a network namespace, exchange their addresses. The redirects are the agent's."""

import json
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from kubefort.model.hosts.spec import EtcdMembership, Node, NodeSpec
from kubefort.model.hosts.status import Facts
from kubefort.model.settings.cluster import CONTROL_PLANE, Cluster
from kubefort_agent import desired
from kubefort_agent.core.resources.peer_redirect import PeerRedirect
from kubefort_coordinator.core.clients.etcd.client import EtcdClusterMember
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.lifecycle.address_changes import peer_urls
from kubefort_coordinator.lifecycle.hosts.etcd_members import peer_url
from msgspec.structs import replace

from tests.lab import debian
from tests.support.netns.hosts import Host, Lab, wait_for
from tests.support.servers import binaries

pytestmark = pytest.mark.e2e

SET_REDIRECTS = """
import asyncio, json, sys
from kubefort_agent.system.network import redirect
source, moves = sys.argv[1], json.loads(sys.argv[2])
asyncio.run(redirect.apply(source, moves, 2380, "eth0") if moves else redirect.remove())
"""


class Members:
    """The hosts, and their records by name."""

    def __init__(self, lab: Lab) -> None:
        self.hosts = {name: lab.host() for name in ("cp1", "cp2", "cp3")}
        self.records = {}
        for index, (name, host) in enumerate(self.hosts.items()):
            facts = Facts(name, name, host.address, (host.address,))
            membership = EtcdMembership((), "existing")
            self.records[name] = HostRecord(name, CONTROL_PLANE, host.address, facts, index, etcd=membership)

    def start(self, name: str) -> None:
        host, record = self.hosts[name], self.records[name]
        initial_cluster = ",".join(f"{peer.name}={peer_url(peer)}" for peer in self.records.values())
        host.spawn(
            str(binaries.etcd()),
            f"--name={name}",
            f"--data-dir={host.directory / name}",
            f"--listen-peer-urls={peer_url(record)}",
            f"--initial-advertise-peer-urls={peer_url(record)}",
            f"--initial-cluster={initial_cluster}",
            "--peer-auto-tls",
        )

    def etcdctl(self, name: str, *arguments: str) -> str:
        """Run etcdctl against one member until it succeeds."""
        command = (str(debian.etcd_binaries("trixie")["etcdctl"]), "--write-out=json", *arguments)
        output: str = wait_for(lambda: self.hosts[name].inside(*command, check=False), f"etcd on {name}", 60)
        return output

    def write_through_each(self) -> None:
        for name in self.hosts:
            self.etcdctl(name, "put", "written-through", name)

    def listed(self) -> list[EtcdClusterMember]:
        members = json.loads(self.etcdctl("cp1", "member", "list"))["members"]
        return [EtcdClusterMember(entry["ID"], entry["name"], tuple(entry["peerURLs"]), (), False) for entry in members]

    def set_redirects(self) -> None:
        """Give each host the redirects that its agent would derive from the records."""
        nodes = [
            Node(record.name, record.address, CONTROL_PLANE, previous_addresses=record.previous_addresses)
            for record in self.records.values()
        ]
        for node in nodes:
            peers = tuple(peer for peer in nodes if peer != node)
            resources = desired._peer_redirect(NodeSpec(1, Cluster("v1.36.2"), node, "node", peers=peers))
            moves = [move for resource in resources if isinstance(resource, PeerRedirect) for move in resource.moves]
            self.hosts[node.name].inside(sys.executable, "-c", SET_REDIRECTS, node.address, json.dumps(moves))


@pytest.fixture
def members(tmp_path: Path) -> Iterator[Members]:
    lab = Lab(tmp_path)
    try:
        yield Members(lab)
    finally:
        lab.close()


def give_address(host: Host, address: str) -> None:
    host.inside("ip", "-4", "address", "flush", "dev", "eth0")
    host.inside("ip", "address", "add", f"{address}/24", "dev", "eth0")
    host.inside("ip", "neighbour", "flush", "all")  # as after a boot


@pytest.mark.parametrize("last_bytes", [(2, 1, 3), (2, 3, 1), (2, 9, 3)], ids=["exchange", "ring", "chain"])
def test_every_member_stays_in_the_quorum_at_every_step(members: Members, last_bytes: tuple[int, ...]) -> None:
    records = members.records
    for name in records:
        members.start(name)
    members.write_through_each()
    for name, last in zip(records, last_bytes, strict=True):
        members.hosts[name].kill()
        address = f"10.99.0.{last}"
        give_address(members.hosts[name], address)
        if address != records[name].address:
            records[name] = replace(records[name], address=address, previous_addresses=(records[name].address,))
    for name, record in records.items():
        records[name] = replace(record, awaits_peer_url=peer_urls.has_taken_peer_address(record, [*records.values()]))
    members.set_redirects()
    for name in records:
        members.start(name)

    for _ in range(len(records) + 1):
        members.write_through_each()
        step = peer_urls.next_step(list(records.values()), members.listed())
        for member_id, url in step.new_urls.items():
            members.etcdctl("cp1", "member", "update", f"{member_id:x}", f"--peer-urls={url}")
        released = [
            name for name in records if records[name].previous_addresses and name not in step.listed_at_previous
        ]
        for name in released:
            records[name] = replace(records[name], previous_addresses=())
        members.set_redirects()
        for name in released:
            members.hosts[name].kill()
            members.start(name)
            members.write_through_each()

    assert {member.name: member.peer_urls for member in members.listed()} == {
        name: (peer_url(record),) for name, record in records.items()
    }
    for host in members.hosts.values():
        assert "mismatch member" not in host.logs(), "a member has got another one's message"
