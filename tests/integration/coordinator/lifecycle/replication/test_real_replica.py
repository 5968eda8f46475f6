"""A replica with real threads and a real etcd."""

import asyncio
import contextlib
import os
import threading

import pytest
from kubefort.errors import KubefortError
from kubefort.model import document
from kubefort.model.hosts import coordinators
from kubefort.system import files, paths
from kubefort.system.retry import within
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.daemon.server import Server
from kubefort_coordinator.lifecycle.replication import election, keyspace, leadership
from kubefort_coordinator.lifecycle.replication.replica import Replica, move
from kubefort_coordinator.main import setup
from kubefort_coordinator.registry import with_features
from msgspec.structs import replace

from tests.support.coordinator.loopback import LONG
from tests.support.coordinator.records import CLUSTER
from tests.support.servers.etcd import Members
from tests.support.servers.processes import eventually
from tests.support.waiting import until

ADDRESS = "127.0.0.1"


class WithoutControllers(Server):
    async def start(self, listen):
        await super().start(listen, controllers=())


@pytest.fixture
def members(tmp_path):
    (tmp_path / "etcd").mkdir()
    return Members(tmp_path / "etcd")


@pytest.fixture
def config(tmp_path, members):
    """Return the file that makes this host the only replica."""
    members.user.write(members.directory, "user")
    files.write(tmp_path / "store-key", os.urandom(32))
    etcd_files = tuple(str(members.directory / name) for name in ("ca.crt", "user.crt", "user.key"))
    key, endpoints = str(tmp_path / "store-key"), (members.endpoint(0),)
    settings = coordinators.Coordinators(1, ADDRESS, (ADDRESS,), key, endpoints, etcd_files)
    files.write(tmp_path / "coordinators.json", document.encode(settings))
    return tmp_path / "coordinators.json"


async def test_a_closed_replica_leaves_no_thread(tmp_path, config):
    """While etcd is down, a follower makes a new replica twice a second."""
    replica = Replica(tmp_path, config, coordinators.load(config))
    thread = await replica.in_thread(threading.current_thread)
    await replica.in_thread(replica.close)
    await within(LONG, until(lambda: not thread.is_alive()))


async def test_full_etcd_is_repaired_without_a_leader(tmp_path, members, config, monkeypatch):
    def make(store):
        return with_features(Coordinator(state, store, enrolment_port=0, fleet_port=0))

    def has_reported():
        assert not task.done(), task.exception()
        events = replica.serving.records.events(0) if replica.serving else ()
        return {"EtcdNoSpace", "EtcdSpaceFreed"} <= {event.reason for _, event in events}

    monkeypatch.setattr(keyspace, "TIMEOUT_S", 30.0)  # do not lose the lease on a busy machine
    monkeypatch.setattr(election, "LEASE_S", 300)
    monkeypatch.setattr(leadership, "Server", WithoutControllers)
    monkeypatch.setenv("ETCD_QUOTA_BACKEND_BYTES", str(8 << 20))
    state = tmp_path / "state"
    setup(state, ADDRESS, None, None)
    with contextlib.closing(make(None)) as coordinator:
        coordinator.records.put_cluster(replace(CLUSTER, store_epoch=1))
    move(state, paths.DATABASE, paths.REPLICA)

    async with contextlib.AsyncExitStack() as cleanup:
        process = members.start(0)
        cleanup.callback(process.stop)
        etcd = await cleanup.enter_async_context(members.client(0))
        await eventually(etcd.revision, process, but=KubefortError)
        for _ in range(200):
            with contextlib.suppress(KubefortError):
                await etcd.put("/registry/secrets/large", os.urandom(500_000))
            if await etcd.full_members():
                break
        assert await etcd.full_members()

        replica = leadership.LeaderElection(state, ADDRESS, make, config, tmp_path)
        task = asyncio.create_task(replica.run())
        cleanup.push_async_callback(asyncio.wait, {task})
        cleanup.callback(task.cancel)
        await within(LONG, until(has_reported))
        assert (replica.serving.store_kind, await etcd.full_members()) == ("etcd", ())
        assert await etcd.get("/registry/secrets/large")
