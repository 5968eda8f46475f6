"""make bench-pull: time a pull with `image_pull_with_sync_fs`, relative to a pull without it.

A new containerd pulls PostgreSQL through the CRI from a registry on loopback, so no download time hides the cost. The
layers are unpacked to this machine's disk. A sync also writes what other processes have left unwritten on that disk.

Environment:
    BENCH_ROUNDS: Number of rounds (default 3). The medians are reported.
"""

import json
import os
import statistics
import sys
import tempfile
import time
from pathlib import Path

from kubefort_agent.system import Host
from kubefort_agent.system.runtimes.containerd_config import CONFIG, CRI

from tests.lab import machine, postgres
from tests.lab.paths import cache
from tests.lab.shell import run
from tests.support.agent.containerd import RealContainerd
from tests.support.cluster.registry import Registry
from tests.support.servers.registry import docker_registry

RELEASES = ("1.7", "2.1")


def time_pull(release: str, image: str, *, synced: bool) -> float:
    """Return the seconds that a pull takes."""
    with tempfile.TemporaryDirectory(dir=cache()) as directory:  # /tmp may be in memory
        host = Host(Path(directory, "root"))
        containerd = RealContainerd(host, Path(directory), release, loopback=True)
        host.path(CONFIG).parent.mkdir(parents=True)
        host.path(CONFIG).write_text(
            f'version = 2\n[plugins."{CRI}"]\nimage_pull_with_sync_fs = {json.dumps(synced)}\n'
        )
        with containerd.running():
            run("sync", "-f", directory, timeout=300)
            began = time.perf_counter()
            containerd.pull(image)
            return time.perf_counter() - began


def main() -> int:
    machine.install({"docker-registry": "docker-registry"})
    rounds, rows, archive = int(os.environ.get("BENCH_ROUNDS", "3")), [], postgres.ensure()
    with (
        tempfile.TemporaryDirectory() as directory,
        docker_registry(Path(directory), Path(directory, "storage")) as url,
    ):
        image = Registry(url.removeprefix("http://")).push(archive, "postgres", "1")
        for release in RELEASES:
            pairs = [[time_pull(release, image, synced=each) for each in (True, False)] for _ in range(rounds)]
            ours, peer = (round(statistics.median(each), 2) for each in zip(*pairs, strict=True))
            print(f"containerd {release}: {ours} s with the sync, {peer} s without")
            rows.append({"event": f"containerd {release}", "ours": ours, "peer": peer, "ratio": round(ours / peer, 2)})
    worst = max(rows, key=lambda row: float(str(row["ratio"])))
    facts = {"unit": "s", "rounds": rounds, "image_mb": archive.stat().st_size // 10**6, "load": os.getloadavg()[0]}
    print(json.dumps({"bench": "pull", **worst, **facts, "rows": rows}))
    return 0


if __name__ == "__main__":
    sys.exit(main())
