"""A test with a simulated cluster can wait for a real process."""

import subprocess

from tests.lab.shell import until


def test_a_wait_for_a_real_process_neither_uses_nor_moves_the_simulated_clock(cluster):
    before = cluster.now
    with subprocess.Popen(["sleep", "0.3"]) as process:
        until("the process has ended", lambda: process.poll() is not None, timeout=60)
    assert cluster.now == before
