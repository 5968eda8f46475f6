"""A short run of `make bench-busy`. It checks that every step works, not how long it takes."""

from tests.bench import busy


def test_a_small_busy_cluster_is_upgraded() -> None:
    result = busy.run(8, seed=1, limit_s=8 * 3600.0, rollback_s=300.0)
    assert (result.status, result.hosts_done, result.problem) == ("succeeded", 8, "")
    assert result.evictions >= busy.PODS_PER_WORKER
    assert result.zone_violations == 0
    assert result.deploys
