"""The status of real etcd members, with and without a quorum."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from kubefort.model.settings.cluster import Cluster
from kubefort_coordinator.lifecycle.etcd_repair import etcd_status

from tests.support.servers.etcd import Members
from tests.support.servers.processes import Process, etcd_argv


@pytest.mark.timeout(120)
async def test_members_are_reported_as_they_fail(tmp_path: Path) -> None:
    members = Members(tmp_path)
    peers = ",".join(f"m{i}={members.peer_url(i)}" for i in range(3))
    ports = zip(members.client_ports, members.peer_ports, strict=True)
    argvs = [etcd_argv(members.binary, f"m{i}", tmp_path, *each, peers, "new") for i, each in enumerate(ports)]
    processes = [Process(tmp_path / f"m{i}.log", *argv) for i, argv in enumerate(argvs)]
    cluster = Cluster("v1.34.3", external_etcd=(members.endpoint(0), members.endpoint(1)))
    record = SimpleNamespace(cluster=cluster)
    coordinator: Any = SimpleNamespace(
        records=SimpleNamespace(cluster=lambda: record, require_cluster=lambda: record),
        hosts=SimpleNamespace(control_planes=lambda _: []),
        etcd=lambda: members.client(0, 1),
    )

    async def until(healthy: list[bool], leaders: int) -> list[str]:
        while True:
            found = (await etcd_status.read(coordinator)).members
            if [each.healthy for each in found] == healthy and sum(each.leader for each in found) == leaders:
                return [each.name for each in found]

    try:
        assert await until([True, True, True], 1) == ["m0", "m1", "m2"]  # m2 is not in the settings
        processes[0].kill()
        assert await until([False, True, True], 1) == ["m0", "m1", "m2"]
        processes[2].kill()
        assert set(await until([False, False], 0)) == {f"127.0.0.1:{port}" for port in members.client_ports[:2]}
    finally:
        for each in processes:
            each.kill()
