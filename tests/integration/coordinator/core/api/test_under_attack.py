"""The whole attacker against a coordinator process, without a lab. tests/bench/hostile.py adds a real upgrade."""

import asyncio
import os
import sys
import time
from pathlib import Path

import psutil
import pytest
from kubefort.pki import identity
from kubefort.v1 import control_pb2
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.registry import with_features

from tests.support.coordinator.loopback import LONG, Loopback
from tests.support.fleet import cluster
from tests.support.hostile.attacks import Target
from tests.support.hostile.process import Attacker

SECONDS = float(os.environ.get("KUBEFORT_ATTACK_SECONDS", "30"))


@pytest.mark.slow
async def test_coordinator_serves_others_in_bounded_memory_and_logs_little(tmp_path: Path) -> None:
    loopback = Loopback(tmp_path)
    coordinator = with_features(Coordinator(tmp_path / "state"))
    identities = cluster.populate(coordinator, tmp_path / "bundles", 5)
    for name in cluster.names(cluster.PLANES):  # this process would send real requests to their etcd and API servers
        coordinator.records.delete_host(name)
    token = coordinator.tokens.create("worker", uses=100)
    bound = coordinator.tokens.create("worker", host="honest")  # needs no API server
    artifact = await asyncio.to_thread(_large_artifact, coordinator)
    coordinator.close()
    ports = (f"--enrolment-port={loopback.enrolment_port}", f"--fleet-port={loopback.fleet_port}", "--metrics-port=0")
    command = (
        "-m",
        "tests.support.offline",
        f"--state-dir={tmp_path / 'state'}",
        "run",
        "--listen=127.0.0.1",
    )
    with (tmp_path / "log").open("wb") as log:
        server = await asyncio.create_subprocess_exec(sys.executable, *command, *ports, stderr=log)

    async def serve_others() -> float:
        begin = time.monotonic()
        async with loopback.control() as stub:
            await stub.GetOverview(control_pb2.GetOverviewRequest(), timeout=LONG, wait_for_ready=True)
        await asyncio.to_thread(identity.fetch_ca, loopback.enrolment_address, loopback.pin)
        return time.monotonic() - begin

    try:
        await serve_others()
        process = psutil.Process(server.pid)
        idle, cpu = process.memory_info().rss, sum(process.cpu_times()[:2])
        outsiders = ("127.0.0.2", "127.0.0.3", "127.0.0.4")
        worker = identities["w-0001"]
        target = Target(
            "127.0.0.1", loopback.enrolment_port, loopback.fleet_port, outsiders, "127.0.0.5", worker, token, artifact
        )
        samples = []
        with Attacker(target) as attacker:
            attacker.start_sessions()
            end = time.monotonic() + SECONDS
            while time.monotonic() < end:
                samples.append((await serve_others(), process.memory_info().rss, process.num_fds()))
                await asyncio.sleep(0.25)
            await loopback.host("honest", "192.0.2.77").enrol(bound)
            counts = attacker.stop()
        slowest, peak, descriptors = map(max, zip(*samples, strict=True))
        cpu = sum(process.cpu_times()[:2]) - cpu
        print(f"{counts}\n{idle >> 20} to {peak >> 20} MiB, {descriptors} files, {slowest:.2f} s, {cpu:.1f} s of CPU")
    finally:
        server.kill()
        await server.wait()
        loopback.release_ports()
    assert counts.pop("accepted") == 0
    assert min(counts.values()) > 0
    assert {"worker_huge_statuses", "worker_events", "outsider_wrong_tokens"} <= {*counts}
    assert peak < 2 * idle
    assert descriptors < 2500
    lines = (tmp_path / "log").read_text().splitlines()
    assert len(lines) < 500 * (1 + SECONDS // 60)
    assert [line for line in lines if ".cc:" in line] == []  # gRPC's own


def _large_artifact(coordinator: Coordinator) -> str:
    """Return the SHA-256 of an artifact, after making it too large for any buffer."""
    sha256 = next(iter(coordinator.bundles.all()[0].artifacts)).sha256
    os.truncate(coordinator.bundles.find(sha256), 64 << 20)
    return sha256
