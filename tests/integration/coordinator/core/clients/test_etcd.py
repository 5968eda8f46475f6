"""Test EtcdClient against real etcd members on loopback."""

import hashlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from kubefort.errors import Unavailable
from kubefort_coordinator.core.clients.etcd.client import EtcdClient, NotInSync

from tests.support.servers.ca import CertificateAuthority
from tests.support.servers.etcd import Members
from tests.support.servers.processes import eventually


@pytest.fixture
async def members(tmp_path: Path) -> AsyncIterator[Members]:
    made = Members(tmp_path)
    try:
        first = made.start(0)
        async with made.client(0) as client:
            await eventually(client.members, first, but=Unavailable)
        yield made
    finally:
        for process in made.processes.values():
            process.kill()


async def test_a_learner_is_added_promoted_and_removed(members: Members) -> None:
    async with members.client(0) as client:
        url = members.peer_url(1)
        # etcd rejects membership changes for a few seconds after a member starts, which raises Unavailable.
        learner = await eventually(lambda: client.add_learner([url]), but=Unavailable)
        assert (learner.is_learner, learner.started, learner.peer_urls) == (True, False, (url,))
        assert (await client.add_learner([url])).id == learner.id
        with pytest.raises(NotInSync):
            await client.promote(learner.id)

        second = members.start(0, 1)

        async def promoted() -> None:
            try:
                await client.promote(learner.id)
            except NotInSync as error:
                raise Unavailable(error.message) from error

        await eventually(promoted, second, but=Unavailable)
        await client.promote(learner.id)
        found = await client.members()
        assert [(m.name, m.is_learner) for m in found] == [("m0", False), ("m1", False)]

        status = await eventually(lambda: client.status(members.endpoint(1)), second, but=Unavailable)
        assert status.member_id == learner.id
        assert status.version.startswith("3.")
        assert (status.is_learner, status.errors) == (False, ())
        assert status.db_size > 0

        await client.move_leader(members.endpoint(0), learner.id)
        await client.move_leader(members.endpoint(0), learner.id)
        assert (await client.status(members.endpoint(1))).leader == learner.id

        await client.move_leader(members.endpoint(1), found[0].id)
        await eventually(lambda: client.remove(learner.id), but=Unavailable)
        assert (await client.status(members.endpoint(0))).leader == found[0].id
        await client.remove(learner.id)
        assert [m.name for m in await client.members()] == ["m0"]


async def test_reads_and_writes_succeed_if_first_endpoint_is_down(members: Members) -> None:
    async with members.client(2, 0) as client:
        revision = await client.put("a", b"1")
        assert await client.put("a", b"2") == revision + 1
        assert await client.get("a") == b"2"
        assert await client.get("b") is None


async def test_writes_raise_unavailable_without_quorum(members: Members) -> None:
    async with members.client(0) as client:
        learner = await eventually(lambda: client.add_learner([members.peer_url(1)]), but=Unavailable)
        second = members.start(0, 1)

        async def promoted() -> None:
            try:
                await client.promote(learner.id)
            except NotInSync as error:
                raise Unavailable(error.message) from error

        await eventually(promoted, second, but=Unavailable)
        second.kill()
        with pytest.raises(Unavailable):
            await client.put("a", b"1")
        assert (await client.status(members.endpoint(0))).member_id != learner.id
        second = members.start(0, 1)
        assert await eventually(lambda: client.put("a", b"1"), second, but=Unavailable) > 0


async def test_server_signed_by_another_ca_is_not_trusted(members: Members) -> None:
    other = CertificateAuthority("other")
    user = other.issue("client")
    client = EtcdClient([members.endpoint(0)], other.certificate, user.certificate, user.key, timeout=3.0)
    async with client:
        with pytest.raises(Unavailable):
            await client.members()


async def test_a_snapshot_ends_with_its_own_checksum(members: Members) -> None:
    async with members.client(0) as client:
        await client.put("a", b"1")
        data = b"".join([chunk async for chunk in client.snapshot(members.endpoint(0))])
    assert len(data) > 32
    assert hashlib.sha256(data[:-32]).digest() == data[-32:]
