"""The phases of a join know their host."""

from kfctl.dashboard.timeline import timeline


def test_the_time_of_a_join_is_booked_to_its_host(simulate):
    cluster = simulate(1, 0)
    cluster.join("w1")
    state = cluster.finish("join")
    (row,) = timeline(state, cluster.now, {})["rows"]
    assert (state.status, row["host"], len(row["phases"])) == ("succeeded", "w1", len(state.phases))
