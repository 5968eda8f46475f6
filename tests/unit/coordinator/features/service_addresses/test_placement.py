"""Which nodes may hold an address."""

from collections import Counter
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from kubefort_coordinator.features.service_addresses.placement import Demand, EligibleNode, place

Placed = dict[str, tuple[str, ...]]


def node(name: str, **fields: Any) -> EligibleNode:
    return EligibleNode(name, name, reserve=name.startswith("cp"), **fields)


def again(members: list[EligibleNode], placed: Placed) -> Placed:
    return place(members, [Demand(address, previous) for address, previous in placed.items()])


@settings(max_examples=30, deadline=None)
@given(st.integers(1, 30), st.integers(1, 120))
def test_spread_is_even_with_few_peers_and_a_join_moves_little(nodes: int, addresses: int) -> None:
    members = [node(f"w{number}") for number in range(nodes)]
    placed = again(members, {f"10.0.0.{number}": () for number in range(addresses)})
    members.append(node("w15a"))
    joined = again(members, placed)
    assert sum(joined[each][0] != placed[each][0] for each in placed) == addresses // (nodes + 1)
    load = Counter(each[0] for each in joined.values())
    assert max(load.values()) - min(load[each.name] for each in members) <= 1
    for member in members:
        assert len({peer for each in joined.values() if member.name in each for peer in each}) <= 5
    assert {len({*each}) for each in joined.values()} == {min(3, nodes + 1)}
    assert again(members, joined) == joined
    assert again([replace(each, steady=False) for each in members], joined) == joined


@pytest.mark.parametrize(
    ("members", "previous", "holder", "backups"),
    [
        ([node("cp1")], "", "cp1", ""),
        ([node("cp1"), node("cp2"), node("cp3")], "", "cp1", "cp2 cp3"),
        ([node("cp1"), node("w1")], "cp1", "w1", "cp1"),
        ([node("cp1"), node("w1"), node("w2")], "", "w1", "w2"),
        ([node("cp1"), node("w1", leaving=True), node("w2")], "w1 w2", "w2", "cp1"),
        ([node("w1", leaving=True)], "w1", "w1", ""),
        ([node("w1", cordoned=True), node("w2")], "w1 w2", "w2", "w1"),
        ([node("w1", ready=False), node("w2"), node("w3")], "w1 w3 w2", "w3", "w1 w2"),
        ([node("w1", ready=False), node("w2"), node("w3"), node("w4")], "w1 w2 w3", "w2", "w3 w4"),
        ([node("w1", ready=False), node("w2", ready=False)], "w2 w1", "w2", "w1"),
        ([node("w1", steady=False), node("w2"), node("w3")], "w1 w2", "w1", "w2"),
        ([node("w1", steady=False), node("w2")], "", "w2", ""),
        ([node("cp1"), node("w1", steady=False), node("w2", steady=False)], "cp1 w1", "cp1", "w1"),
        ([node("w1", leaving=True), node("w2", steady=False), node("w3")], "w1 w2 w3", "w3", "w2"),
    ],
)
def test_choice_of_nodes(members: list[EligibleNode], previous: str, holder: str, backups: str) -> None:
    first, *rest = again(members, {"a": tuple(previous.split())})["a"]
    assert (first, sorted(rest)) == (holder, backups.split())


_MEMBERS = st.tuples(
    *(
        st.builds(node, st.just(name), **dict.fromkeys(("ready", "steady", "cordoned", "leaving"), st.booleans()))
        for name in ("cp1", "cp2", "w1", "w2", "w3")
    )
)
_NAMES = st.sampled_from(["cp1", "cp2", "w1", "w2", "w3", "gone"])
_DEMANDS = st.lists(st.tuples(st.lists(_NAMES, max_size=3, unique=True), st.none() | st.frozensets(_NAMES)), max_size=6)


@given(_MEMBERS, _DEMANDS)
def test_any_state_settles_on_nodes_that_can_serve(
    members: tuple[EligibleNode, ...], wanted: list[tuple[list[str], frozenset[str] | None]]
) -> None:
    demands = [Demand(str(number), tuple(previous), nodes) for number, (previous, nodes) in enumerate(wanted)]
    placed = place(members, demands)
    for each in demands:
        able = {m.name: m for m in members if m.ready and (each.nodes is None or m.name in each.nodes)}
        found = placed[each.address]
        assert len({*found}) == len(found) <= 3
        assert {*found} <= {*able, *(m.name for m in members if not m.ready and m.name in each.previous)}
        if able:
            assert not able[found[0]].leaving or all(m.leaving for m in able.values())
    assert place(members, [replace(each, previous=placed[each.address]) for each in demands]) == placed


def test_newest_address_moves_to_even_out_the_load() -> None:
    placed = again([node("w1"), node("w2")], {"old": ("w1",), "new": ("w1",)})
    assert (placed["old"][0], placed["new"][0]) == ("w1", "w2")


def test_drain_moves_only_the_addresses_of_the_drained_node() -> None:
    members = [node("w1", leaving=True), node("w2"), node("w3")]
    placed = again(members, {"a": ("w2",), "b": ("w1", "w2"), "c": ("w2",)})
    assert [placed[each][0] for each in "abc"] == ["w2", "w3", "w2"]
