"""The agent's own files after damage: none may stop the agent, and none may replace an intact key."""

from collections.abc import Callable
from pathlib import Path

import pytest
from kubefort.errors import Unavailable
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.settings.cluster import Cluster
from kubefort.system import files, paths
from kubefort_agent.core.link import coordinator_address
from kubefort_agent.core.reconcile.ledger import Ledger, LedgerEntry
from kubefort_agent.core.reconcile.spec_file import SpecFile, repair_records
from kubefort_agent.core.resources.secret import Secret
from kubefort_agent.system import Host
from kubefort_agent.system.host import CoordinatorSource

from tests.support.damage import DAMAGES

SPEC = NodeSpec(1, Cluster("v1.34.3"), Node("w1", "192.0.2.1", "worker"), "node")
Damage = Callable[[Path], None]
pytestmark = pytest.mark.parametrize("damage", DAMAGES)


class Coordinator(CoordinatorSource):
    async def secret(self, name: str) -> bytes:
        return b"the key"


@pytest.mark.parametrize("copies_first", [False, True])
def test_spec_and_ledger_are_restored_from_their_copies(host: Host, damage: Damage, copies_first: bool) -> None:
    SpecFile(host.path(paths.SPEC)).accept(SPEC, "w1")
    Ledger(host.path(paths.LEDGER)).add([LedgerEntry("file a", ())])
    records = [paths.SPEC, paths.LEDGER]
    for path in records if copies_first else ():
        damage(host.path(files.copy_of(path)))
    assert repair_records(host) == []
    for path in records:
        damage(host.path(path))
    assert repair_records(host) == records
    assert SpecFile(host.path(paths.SPEC)).spec == SPEC
    assert "file a" in Ledger(host.path(paths.LEDGER))


async def test_damaged_copy_of_a_key_is_restored_from_the_key(host: Host, damage: Damage) -> None:
    secret, offline = Secret(paths.PKI / "ca.key", "pki/ca.key"), Host(host.root)
    await secret.apply(Host(host.root, Coordinator()))
    damage(host.path(secret.cache_path))
    assert await secret.diff(offline)
    await secret.apply(offline)
    assert [host.path(path).read_bytes() for path in (secret.path, secret.cache_path)] == [b"the key"] * 2
    assert not await secret.diff(offline)


async def test_key_without_an_intact_copy_is_not_used_until_it_is_fetched(host: Host, damage: Damage) -> None:
    secret, online = Secret(Path("/var/lib/kubefort/secrets/vip-key-1"), "vip-key-1"), Host(host.root, Coordinator())
    await secret.apply(online)
    damage(host.path(secret.path))
    with pytest.raises(Unavailable):
        await secret.apply(host)
    assert not host.path(secret.path).exists()
    await secret.apply(online)
    assert host.path(secret.path).read_bytes() == b"the key"


def test_damaged_configuration_does_not_end_the_search_for_the_coordinator(host: Host, damage: Damage) -> None:
    files.write(host.path(paths.AGENT_CONFIG), "coordinator: ['192.0.2.9:7444']\n")
    damage(host.path(paths.AGENT_CONFIG))
    assert coordinator_address.configured(host, SPEC) == ()
