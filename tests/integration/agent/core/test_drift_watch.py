"""The kernel's notifications of changed routes and addresses, in a separate network namespace."""

import subprocess
import sys
from pathlib import Path

import pytest
from kubefort_agent.core.resources.route import PodRoutes


@pytest.mark.parametrize("change", ["route del 10.244.1.0/24", "address add 192.0.2.1/24 dev lo"])
def test_routes_are_watched(tmp_path: Path, change: str) -> None:
    code = f"""
import asyncio, pathlib, subprocess
from kubefort_agent.core.reconcile.drift_watch import DriftWatcher
from kubefort_agent.core.resources.route import PodRoutes
async def main():
    for command in ("link set lo up", "route add 10.244.1.0/24 dev lo"):
        subprocess.run(["ip", *command.split()], check=True)
    woken = asyncio.Event()
    signs = DriftWatcher(pathlib.Path({str(tmp_path)!r}), woken.set)
    signs.listen()
    signs.begin([PodRoutes(("10.244.0.0/16",))])
    signs.end([], in_sync=True)
    await asyncio.sleep(0.1)
    assert not signs.since
    subprocess.run(["ip", *{change!r}.split()], check=True)
    await asyncio.wait_for(woken.wait(), 30)
    print(*signs.since)
asyncio.run(main())
"""
    result = subprocess.run(
        ["unshare", "--net", sys.executable, "-c", code], capture_output=True, text=True, check=False
    )
    assert result.stdout.strip() == PodRoutes(()).key, result.stderr
