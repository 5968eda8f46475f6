"""Which events the dashboard shows, and what it says about a panel's old data."""

import asyncio
from pathlib import Path

import pytest
from kfctl.dashboard import paging, source, views
from kubefort.model.hosts.status import Event

from tests.support.kfctl.dashboard import NOW, healthy_fleet


@pytest.fixture
def fleet(monkeypatch):
    fleet = healthy_fleet(5)
    monkeypatch.setattr(source, "connect", fleet.connect)
    monkeypatch.setattr(source, "PAGE_WAIT_S", 600.0)
    monkeypatch.setattr(views, "STALE_S", 600.0)
    return fleet


@pytest.fixture
async def shared(fleet):
    shared = source.DashboardSource(Path("unused.json"))
    yield shared
    await shared.close()


async def event_view(shared, **params):
    await shared.refresh()
    await shared.event_stream.settled()
    return (await views.state(shared, {"view": "events", **params}))["view"]


def hosts_of(view):
    return [row["host"] for row in view["events"]["rows"]]


async def test_the_host_filter_is_no_text_search(fleet, shared):
    fleet.history = tuple(Event(NOW, host, "Moved", "away from w1") for host in ("w1", "w10", "cp1", ""))
    assert len(hosts_of(await event_view(shared, q="w1"))) == 4
    view = await event_view(shared, host="W1 ")
    assert (hosts_of(view), view["hosts"]) == (["w1"], ["w1", "w10"])
    assert hosts_of(await event_view(shared, host="w1", reason="Booted")) == []


async def test_a_flood_displaces_only_the_events_of_its_host(fleet, shared):
    quiet = [Event(NOW, f"w{number}", "Booted", "") for number in range(100)]
    flood = [Event(NOW + number, "cp1", "Booted", "") for number in range(source.MAX_EVENTS)]
    fleet.history = (*quiet, *flood)
    assert len((await event_view(shared))["hosts"]) == paging.SIZE
    assert len(shared.events) <= source.MAX_EVENTS
    assert {*quiet, flood[-1]} <= set(shared.events)


async def test_a_panel_from_before_a_pause_is_not_current_while_its_call_hangs(fleet, shared, monkeypatch):
    async def etcd_panel():
        return (await views.state(shared, {"view": "etcd"}))["view"]["etcd"]

    assert (await etcd_panel())["error"] == ""
    answer = await shared.etcd()
    answer.received -= 60
    answer.ended -= 60
    monkeypatch.setattr(fleet, "etcd_status", asyncio.Event().wait)
    monkeypatch.setattr(source, "PAGE_WAIT_S", 0.0)
    assert (await etcd_panel())["error"] == "waiting for the coordinator"
