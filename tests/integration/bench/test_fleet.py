"""A short run of `make bench-fleet`. It checks that every step works, not how long it takes."""

import json
import os
import subprocess
import sys

import pytest

from tests.support.pdeathsig import MORTAL


@pytest.mark.slow
@pytest.mark.alone  # the hosts have the lowest priority
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("store", "hosts"), [("sqlite", 200), ("etcd", 20)])
def test_a_fleet_connects_reconnects_upgrades_and_takes_a_setting(store: str, hosts: int) -> None:
    settings = {"BENCH_HOSTS": str(hosts), "BENCH_STORES": store, "BENCH_REST_S": "1"}
    argv = [*MORTAL, sys.executable, "-m", "tests.bench.fleet"]
    result = subprocess.run(argv, env={**os.environ, **settings}, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr[-5000:]
    found = json.loads(result.stdout.splitlines()[-1])
    assert found.keys() >= {"memory_over_grpc", "configure_s", "reconnect_s", "status_s", "growth", "idle_cpu_percent"}
    assert [(row["hosts"], row["store"]) for row in found["fleets"]] == [(hosts, store)]
