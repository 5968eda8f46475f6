"""The dashboard's HTTP interface: who gets an answer, what the answer says, and what it costs the coordinator."""

import asyncio
import contextlib
import shutil
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx
import pytest
from kfctl.api import credentials
from kfctl.dashboard import guard, server, source, views
from kubefort.errors import KubefortError, Refused
from kubefort.model.reports.health import ClusterHealth, Finding
from kubefort.model.settings.cluster import ComponentSettings
from msgspec.structs import replace

import sbom
from tests.support.kfctl import calls
from tests.support.kfctl.dashboard import Fleet, healthy_fleet
from tests.support.kfctl.identities import aged


@dataclass
class Visitor:
    http: httpx.AsyncClient
    sessions: guard.Sessions
    source: source.DashboardSource

    async def log_in(self) -> None:
        answer = await self.http.get("/api/session", headers={"Authorization": f"Bearer {self.sessions.new_ticket()}"})
        self.http.headers["Authorization"] = f"Bearer {answer.json()['secret']}"

    async def state(self, view: str = "overview", **params: str) -> Any:
        return (await self.http.get("/api/state", params={"view": view, **params})).json()


@contextlib.asynccontextmanager
async def visiting(config: Path) -> AsyncIterator[Visitor]:
    """Yield a visitor with a session."""
    shared, sessions = source.DashboardSource(config), guard.Sessions()
    transport = httpx.ASGITransport(server.application(shared, sessions, lambda: None))
    async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1:8440") as http:
        found = Visitor(http, sessions, shared)
        await found.log_in()
        yield found
    await shared.close()


@pytest.fixture
def fleet(monkeypatch: pytest.MonkeyPatch) -> Fleet:
    """Give the dashboard the documents of 120 hosts. Nothing is refreshed or late, however slow this machine is."""
    for name in ("PAGE_WAIT_S", "REFRESH_S", "ETCD_S", "CHECK_S", "RECHECK_S"):
        monkeypatch.setattr(source, name, 600.0)
    monkeypatch.setattr(views, "STALE_S", 600.0)
    fleet = healthy_fleet(120)
    monkeypatch.setattr(source, "connect", fleet.connect)
    return fleet


@pytest.fixture
async def visitor(fleet: Fleet, tmp_path: Path) -> AsyncIterator[Visitor]:
    async with visiting(tmp_path / "kfctl.json") as found:
        yield found


async def test_only_a_ticket_buys_a_session_and_only_once(visitor: Visitor) -> None:
    async def status(path: str, bearer: str) -> int:
        return (await visitor.http.get(path, headers={"Authorization": f"Bearer {bearer}".strip()})).status_code

    replaced, ticket = visitor.sessions.new_ticket(), visitor.sessions.new_ticket()
    assert [await status("/api/state", each) for each in ("", "guess", ticket)] == [401] * 3
    assert [await status("/api/session", each) for each in ("", replaced, ticket, ticket, "")] == [
        401,
        401,
        200,
        401,
        401,
    ]
    assert (await visitor.http.get("/api/session")).status_code == 401  # a session cannot buy another one
    assert not visitor.source.live.started


def test_a_ticket_expires() -> None:
    times = iter((0.0, guard.TICKET_S + 1))
    sessions = guard.Sessions(lambda: next(times))
    assert sessions.exchange(f"Bearer {sessions.new_ticket()}") is None


def test_a_login_beyond_the_limit_ends_the_oldest_session() -> None:
    sessions = guard.Sessions()
    secrets = [sessions.exchange(f"Bearer {sessions.new_ticket()}") for _ in range(guard.MAX_SESSIONS + 1)]
    admitted = [secret for secret in secrets if sessions.admits(f"Bearer {secret}")]
    assert admitted == secrets[1:]


async def test_foreign_requests_are_refused_even_with_the_secret(visitor: Visitor) -> None:
    cases = [
        *(("GET", {"Host": h}, 421) for h in ("evil.test:8440", "localhost.evil.test", "127.0.0.1:1@evil.test", "")),
        *(("GET", {"Origin": each}, 403) for each in ("http://evil.test", "http://127.0.0.1:8441", "null")),
        *(("GET", {"Sec-Fetch-Site": each}, 403) for each in ("cross-site", "same-site")),
        *((each, {}, 405) for each in ("POST", "PUT", "DELETE", "OPTIONS", "HEAD")),
        ("GET", {"Host": "localhost:9000", "Origin": "http://localhost:9000", "Sec-Fetch-Site": "same-origin"}, 200),
        ("GET", {"Host": "[::1]:9000"}, 200),
    ]
    for method, headers, expected in cases:
        answer = await visitor.http.request(method, "/api/state", headers=headers)
        assert answer.status_code == expected, (method, headers)
        assert "default-src 'none'" in answer.headers["Content-Security-Policy"]
    for path in ("/%2e%2e/server.py", "//etc/passwd", "/vendor", "/vendor/libraries.json"):
        assert (await visitor.http.get(f"http://127.0.0.1:8440{path}")).status_code == 404


def test_the_server_listens_on_loopback_and_refuses_a_port_in_use() -> None:
    with server.listen(0) as listener:
        assert listener.getsockname()[0] == "127.0.0.1"
        with pytest.raises(Refused):
            server.listen(listener.getsockname()[1])


def test_more_tabs_cause_no_more_calls(cluster):
    async def open_tabs():
        async with visiting(cluster.admin_config) as visitor:
            return await asyncio.gather(*(visitor.state(view) for view in ("overview", "hosts", "etcd") * 10))

    requests = calls.record(cluster, "GetOverview", "GetEtcdStatus")
    assert cluster.do(open_tabs)[0]["states"] == [["Ready", 3]]
    counts = Counter(type(request).__name__ for request in requests)
    assert counts == {"GetOverviewRequest": 4, "GetEtcdStatusRequest": 1}
    assert sum(getattr(request, "check_health", False) for request in requests) == 1


async def test_no_view_has_settings_or_fails_on_odd_parameters(visitor: Visitor, fleet: Fleet) -> None:
    assert fleet.whole.cluster is not None
    components = {"etcd": ComponentSettings(extra_args={"token": "planted-secret"})}
    fleet.whole = replace(fleet.whole, cluster=replace(fleet.whole.cluster, components=components))
    names = "overview findings hosts host operations operation addresses etcd certificates events unknown"
    for view in names.split():
        for odd in ("", "-1", "9" * 5000, "\0(", "999"):
            params = dict.fromkeys(("page", "q", "state", "role", "selector", "sort", "kind"), odd)
            state = await visitor.state(view, id="upgrade-2", name="cp1", **params)
            assert state["viewName"] == view
            assert "planted-secret" not in str(state)
    last = (await visitor.state("hosts", page="999"))["view"]
    assert (last["page"]["number"], last["hosts"][-1]["name"]) == (3, "w120")


async def test_a_host_that_fails_the_health_check_is_not_ready_anywhere(visitor: Visitor, fleet: Fleet) -> None:
    fleet.health = ClusterHealth((Finding("NodeNotReady", "the node is not Ready", hosts=("w110",)),))
    await visitor.state()
    state = await visitor.state("hosts", state="NotReady")
    assert (state["verdict"]["kind"], state["states"]) == ("unhealthy", [["NotReady", 1], ["Ready", 119]])
    assert [each["name"] for each in state["view"]["hosts"]] == ["w110"]
    assert (await visitor.state("host", name="w110"))["view"]["host"]["state"] == "NotReady"


async def test_hosts_fail_and_recover_between_two_health_checks(visitor: Visitor, fleet: Fleet) -> None:
    fleet.change("w100", connected=False)
    assert (await visitor.state())["verdict"]["kind"] == "unhealthy"
    fleet.change("w100", connected=True)
    fleet.change("w101", connected=False)
    visitor.source.live.ended = 0.0
    findings = (await visitor.state("findings"))["view"]["findings"]
    assert [each["host"] for each in findings if each["severity"] == "error"] == ["w101"]


async def test_a_mass_failure_is_counted_in_full_but_not_listed(visitor: Visitor, fleet: Fleet) -> None:
    names = tuple(f"w{number}" for number in range(11, 121))
    fleet.health = ClusterHealth((Finding("NodeNotReady", "the nodes are not Ready", hosts=names),))
    state = await visitor.state()
    assert state["states"] == [["NotReady", 110], ["Ready", 10]]
    assert (len(state["view"]["findings"][0]["hosts"]), state["view"]["findings"][0]["hostsTotal"]) == (8, 110)


async def test_an_old_health_check_proves_nothing(visitor: Visitor) -> None:
    assert (await visitor.state())["verdict"]["kind"] == "healthy"
    visitor.source.check.received -= 3600
    assert (await visitor.state())["verdict"]["kind"] == "checking"


def test_old_data_stays_with_the_reason(cluster):
    config, good = cluster.admin_config, credentials.read(cluster.admin_config)
    expired = credentials.admitted(good.address, aged(good.identity, cluster.coordinator.pki.fleet_ca, days_left=-1))

    async def visit():
        async with visiting(config) as visitor:
            await visitor.state()
            for operator, expected in (
                (replace(good, address="192.0.2.99:7444"), "unreachable"),
                (expired, "refused"),
                (good, "live"),
            ):
                credentials.save(config, operator)
                await visitor.source.close()
                await asyncio.sleep(source.REFUSED_S + 1)
                state = await visitor.state()
                assert (state["connection"]["state"], state["states"]) == (expected, [["Ready", 3]])

    cluster.do(visit)


def test_the_vendored_libraries_are_unchanged_and_have_licenses(tmp_path: Path) -> None:
    vendor = server.STATIC / "vendor"
    listed = sbom.vendored(vendor)
    assert {each.name for each in listed} == {path.stem for path in vendor.glob("*.mjs")}
    assert all(each.license_texts[0] for each in listed)
    (shutil.copytree(vendor, tmp_path / "vendor") / "htm.mjs").write_text("changed")
    with pytest.raises(KubefortError):
        sbom.vendored(tmp_path / "vendor")


def test_a_coordinator_that_sends_no_findings_is_not_taken_for_healthy(cluster):
    async def verdict():
        async with visiting(cluster.admin_config) as visitor:
            return (await visitor.state())["verdict"]["kind"]

    assert cluster.do(verdict) == "healthy"
    calls.edit_answers(cluster, "GetOverview", "overview", lambda overview: {**overview, "findings": None})
    assert cluster.do(verdict) == "unhealthy"
