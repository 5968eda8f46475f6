"""The page of `kfctl dashboard` in headless Chromium. Screenshots go to build/dashboard."""

import asyncio
import contextlib
import json
import signal
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import patch

import pytest
from kfctl.api import credentials
from kfctl.dashboard import server, source
from kfctl.dashboard.guard import Sessions
from kubefort.errors import Refused
from kubefort.model.hosts.status import BgpFailure, BgpSession, BgpStatus, Condition, Event
from kubefort.model.operations.operation import OperationState, PhaseState
from kubefort.model.reports.etcd_status import EtcdMember, EtcdStatus
from kubefort.model.reports.overview import ServiceAddressOverview
from kubefort.model.settings.cluster import Cluster, VirtualIP
from msgspec.structs import replace
from playwright.async_api import Browser, Route, expect

from tests.support.coordinator import loopback, records
from tests.support.kfctl.dashboard import NOW, PLANES, Fleet, Tab, chromium, healthy_fleet, member
from tests.support.paths import REPOSITORY

HOSTILE = "<img src=//evil.test/x onerror=alert(1)></td><script>alert(1)</script>\"'${1}\u202e\x1b[2J"
SHOWN = HOSTILE.replace("\u202e", "\\u202e").replace("\x1b", "\\x1b")
PHONE = {"width": 360, "height": 640}
VIEWS = {
    "1": "Hosts",
    "2": "Hosts",
    "3": "Operations",
    "4": "Addresses",
    "5": "etcd",
    "6": "Certificates",
    "7": "Events",
}


@pytest.fixture(scope="module")
async def browser() -> AsyncIterator[Browser]:
    async with chromium() as started:
        yield started


@contextlib.asynccontextmanager
async def page_at(browser: Browser, url: str) -> AsyncIterator[Tab]:
    """Open the URL. Afterwards, check what the page has requested and stored."""
    tab = await Tab.open(browser, url)
    yield tab
    assert tab.errors == []
    assert all(requested.startswith(url.partition("#")[0]) for requested in tab.requests)
    assert await tab.page.context.cookies() == []
    await tab.page.context.close()


@contextlib.asynccontextmanager
async def dashboard(browser: Browser, fleet: Fleet) -> AsyncIterator[tuple[Tab, str]]:
    """Run the dashboard's server in this process, with the documents of `fleet`, and open its URL."""
    shared, sessions = source.DashboardSource(Path("unused.json")), Sessions()
    web_server = server.server(server.application(shared, sessions, lambda: None))
    with patch.object(source, "connect", fleet.connect), server.listen(0) as listener:
        serving = asyncio.create_task(web_server.serve([listener]))
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/#ticket={sessions.new_ticket()}"
        try:
            async with page_at(browser, url) as tab:
                yield tab, url
        finally:
            web_server.should_exit = True
            await serving
            await shared.close()


async def screenshot(tab: Tab, name: str) -> None:
    await tab.page.screenshot(path=REPOSITORY / "build/dashboard" / f"example-{name}.png")


async def set_hidden(tab: Tab, *, hidden: bool) -> list[str]:
    """Hide or show the tab, which headless Chromium never does. Return the verdict and the marks of the next frame."""
    return await tab.page.evaluate(
        """hidden => {
          Object.defineProperty(document, "hidden", { value: hidden, configurable: true });
          document.dispatchEvent(new Event("visibilitychange"));
          const marks = [...document.querySelectorAll(".top .status, .stale-mark .status")];
          return [document.querySelector(".verdict").dataset.verdict, ...marks.map((mark) => mark.textContent)];
        }""",
        hidden,
    )


async def assert_stale_at_the_bottom_of_a_phone(tab: Tab, name: str) -> None:
    await tab.page.set_viewport_size(PHONE)
    await tab.page.locator("footer").scroll_into_view_if_needed()
    await expect(tab.page.locator(".verdict")).not_to_be_in_viewport(timeout=60_000)
    await expect(tab.page.locator(".stale-mark")).to_be_in_viewport(ratio=1, timeout=60_000)
    assert await tab.page.locator(".top .status, .states").count() == 0
    await screenshot(tab, name)


async def test_the_page_is_stale_before_a_request_to_a_frozen_kfctl_fails(browser: Browser) -> None:
    async with dashboard(browser, healthy_fleet(5)) as (tab, _):
        page, held = tab.page, asyncio.Queue[Route]()

        def hold(route: Route) -> None:
            held.put_nowait(route)

        await page.clock.set_fixed_time(NOW)  # timers still run
        await page.reload()
        await tab.verdict("healthy")
        # Without a timeout, only the age of its data can make the page stale.
        await page.evaluate("() => { AbortSignal.timeout = () => undefined; }")
        await page.route("**/api/state?*", hold)
        request = await held.get()

        assert await set_hidden(tab, hidden=True) == ["healthy", "Live"]
        await page.clock.set_fixed_time(NOW + 60)
        assert await set_hidden(tab, hidden=False) == ["overdue", "Stale"]
        await request.abort()
        await (await held.get()).continue_()
        await tab.verdict("healthy")

        # The same in a visible tab. An answer that has taken a minute does not make it live.
        request = await held.get()
        await page.clock.set_fixed_time(NOW + 66)
        await tab.verdict("overdue")
        await screenshot(tab, "frozen")
        await page.clock.set_fixed_time(NOW + 120)
        await request.continue_()
        await held.get()
        assert await page.locator("[data-verdict=overdue]").count() == 1
        await assert_stale_at_the_bottom_of_a_phone(tab, "phone-frozen")


async def test_the_page_is_stale_if_the_coordinator_hangs_or_refuses(browser: Browser) -> None:
    fleet, woken = healthy_fleet(5), asyncio.Event()

    async def hang_and_refuse(*_: object, **__: object) -> None:
        await woken.wait()
        raise Refused("the operator alice was revoked")

    async with dashboard(browser, fleet) as (tab, _):
        await tab.verdict("healthy")
        with patch.object(fleet, "overview", hang_and_refuse), patch.object(source, "TIMEOUT_S", 600.0):
            await tab.verdict("slow")
            await assert_stale_at_the_bottom_of_a_phone(tab, "phone-hung")
            woken.set()
            await tab.verdict("refused")
            await assert_stale_at_the_bottom_of_a_phone(tab, "phone-refused")


async def test_every_status_is_on_the_screen_of_a_phone(browser: Browser) -> None:
    fleet, name = healthy_fleet(5), "worker-0017.rack-b.frankfurt.prod.example.com"
    title = f"Upgrade the control plane of {name} to v1.34.3"
    phase = PhaseState("upgrade", title, "failed", NOW - 5, NOW, host=name)
    fleet.whole = replace(
        fleet.whole,
        hosts=(*fleet.whole.hosts, replace(member(name), connected=False)),
        operations=(OperationState("upgrade-3", "upgrade", title, "failed", (phase,), NOW - 5, NOW),),
        snapshots=(replace(fleet.whole.snapshots[0], name="before-upgrade-20261222T060000Z", verified=0.0),),
        service_addresses=(ServiceAddressOverview("2001:db8:1234:5678:9abc::200", "ingress-system/public-gateway"),),
    )
    fleet.members = EtcdStatus((EtcdMember(name, name),))
    fleet.history = (Event(NOW, name, "DriftRepaired", "a file was restored", "Warning", source="agent"),)
    async with dashboard(browser, fleet) as (tab, url):
        page = tab.page
        await page.set_viewport_size(PHONE)
        await tab.verdict("unhealthy")
        views = {"overview": "Components", "operation?id=upgrade-3": "Timeline", "operations": "Operations"}
        for view, panel in (views | {"hosts": "Hosts", "events": "Events"}).items():
            await page.goto(f"{url.partition('#')[0]}#/{view}")
            await tab.shows(f"main:has(section[aria-label={panel}]):has(td .status)")
            cut_off = await page.locator("main").evaluate(
                """main => {
                  for (const lane of main.querySelectorAll(".lane")) lane.open = true;
                  const right = (element) => element.getBoundingClientRect().right;
                  const isCutOff = (status) => right(status) > right(status.closest(".scroll"));
                  return [...main.querySelectorAll("td .status")].filter(isCutOff).map((each) => each.textContent);
                }"""
            )
            await page.screenshot(path=REPOSITORY / f"build/dashboard/example-phone-{panel}.png", full_page=True)
            assert cut_off == [], view


async def test_events_are_filtered_by_host(browser: Browser) -> None:
    fleet = healthy_fleet(5)
    fleet.history = (
        Event(NOW, "w4", "Booted", "the host booted without a shutdown", "Warning", source="agent"),
        Event(NOW, "w40", "Booted", "the host booted after a clean shutdown", source="agent"),
        Event(NOW, "cp1", "AddressMoved", "10.0.0.200 moved away from w4"),
    )
    async with dashboard(browser, fleet) as (tab, _):
        page = tab.page
        await page.locator("section[aria-label=Hosts]").get_by_role("link", name="w4", exact=True).click()
        await tab.shows("section[aria-label=w4]")
        await page.get_by_role("link", name="View all: Events").click()
        await tab.shows("datalist:has([value=w40]) + input[list]")
        assert [cells[:2] for cells in await tab.rows("Events")] == [["w4", "Warning: Booted"]]
        await screenshot(tab, "events")
        await page.get_by_label("Host's full name").fill("cp1")
        await tab.shows("tbody > tr:only-child:has-text('AddressMoved')")
        await page.get_by_label("Host's full name").fill("")
        await page.get_by_label("Reason").select_option("Boots")
        await expect(page.locator("td.name")).to_have_text(["w40", "w4"], timeout=60_000)


async def test_hosts_show_their_pool_and_a_new_leader_is_named(browser: Browser) -> None:
    fleet = healthy_fleet(5)
    fleet.change("w4", pool="gpu")
    async with dashboard(browser, fleet) as (tab, _):
        await tab.verdict("healthy")
        fleet.whole = replace(fleet.whole, address="10.0.0.2")
        await tab.shows("[data-failover]")
        await tab.page.keyboard.press("2")
        await tab.shows("tr:has-text('w4'):has-text('gpu')")
        await tab.page.locator("tr:has-text('gpu')").get_by_role("link", name="w4", exact=True).click()
        await tab.shows("section[aria-label=w4] dd:text-is('gpu')")


async def test_5000_hosts_by_keyboard(browser: Browser) -> None:
    fleet = healthy_fleet(5000)
    fleet.change("w4321", connected=False)
    async with dashboard(browser, fleet) as (tab, _):
        page, keys = tab.page, tab.page.keyboard
        await tab.verdict("unhealthy")
        await expect(page.locator(".states a")).to_have_text(["1 Unreachable", "4,999 Ready"], timeout=60_000)
        await screenshot(tab, "overview")
        await keys.press("2")
        await tab.shows(".pager")
        hosts = await tab.rows("Hosts")
        assert (len(hosts), hosts[0][:2]) == (50, ["w4321", "Unreachable"])
        await screenshot(tab, "hosts")

        await keys.press("/")
        await keys.type("w123")
        await tab.shows("tr:has-text('w1239')")
        fleet.change("w1239", connected=False)
        await tab.shows("tr:has-text('w1239'):has-text('Unreachable')")
        await keys.type("4")  # the update has kept the focus and the text
        await tab.shows("tbody > tr:only-child:has-text('w1234')")
        assert page.url.endswith("#/hosts?q=w1234")
        for _step in range(4):
            await keys.press("Tab")
        assert await page.locator("a:focus").evaluate("a => getComputedStyle(a).outlineStyle") == "solid"
        await keys.press("Enter")
        await tab.shows("section[aria-label=w1234]")

        await keys.press("3")
        await page.get_by_role("link", name="Upgrade to").press("Enter")
        assert (await tab.rows("Slowest hosts"))[0] == ["w4999", "", "upgrade-nodes", "1m 02s"]
        assert [cells[0] for cells in await tab.rows("Time by step")] == ["upgrade-nodes", "gate", "preflight"]
        await page.get_by_role("button", name="Last").press("Enter")
        await tab.shows(".lane:has-text('w5000')")
        assert await page.locator(".lane").count() == 51
        await tab.shows(".lane:has(.label:text-is('w4999')) .bar.done")
        await screenshot(tab, "timeline")


async def test_hostile_text_stays_text_in_both_themes_and_on_a_phone(browser: Browser) -> None:
    fleet, status = healthy_fleet(5), member("w4").status
    assert status is not None
    conditions, facts = (Condition(HOSTILE, False, HOSTILE, log=(HOSTILE,)),), replace(status.facts, os=HOSTILE * 9)
    fleet.change("w4", status=replace(status, version=HOSTILE, conditions=conditions, facts=facts))
    phase = PhaseState(HOSTILE, HOSTILE, "running", NOW - 5, waiting_for=HOSTILE, host=HOSTILE)
    join = OperationState("join-3", "join", HOSTILE, "running", (phase,), NOW - 5)
    fleet.whole = replace(fleet.whole, operations=(join,))
    fleet.history = (Event(NOW, "w4", HOSTILE, HOSTILE, "Warning", (HOSTILE,), "agent"),)
    fleet.members = EtcdStatus((EtcdMember(HOSTILE, problem=HOSTILE),))
    async with dashboard(browser, fleet) as (tab, url):
        page = tab.page
        await tab.verdict("unhealthy")
        await page.set_viewport_size({"width": 380, "height": 900})
        views = {"host?name=w4": "w4", "operation?id=join-3": "Timeline", "events": "Events", "etcd": "Snapshots"}
        for view, panel in (views | {"hosts": "Hosts", "overview": "Components"}).items():
            await page.goto(f"{url.partition('#')[0]}#/{view}")
            await tab.shows(f"main:has(section[aria-label={panel}]):has-text('onerror')")
            assert SHOWN in (await page.locator("main").text_content() or "")
            assert await page.locator("main img, main script").count() == 0
            assert await page.locator("html").evaluate("e => e.scrollWidth <= e.clientWidth"), view
        await screenshot(tab, "phone")
        for key, panel in VIEWS.items():
            await page.keyboard.press(key)
            await tab.shows(f"section[aria-label={panel}]")

        async def is_dark() -> bool:
            color = await page.locator("body").evaluate("e => getComputedStyle(e).backgroundColor")
            return int(color.removeprefix("rgb(").partition(",")[0]) < 128

        assert not await is_dark()
        await page.emulate_media(color_scheme="dark")
        assert await is_dark()
        await page.keyboard.press("t")
        assert not await is_dark()


async def test_the_page_says_what_it_does_not_know(browser: Browser, tmp_path: Path) -> None:
    """This is the real command with a real coordinator, until its operator is revoked and presses Ctrl-C."""
    async with loopback.Loopback(tmp_path) as coordinator:
        config = tmp_path / "alice.json"
        credentials.save(
            config, credentials.admitted(coordinator.fleet_address, coordinator.add_operator("alice", "viewer"))
        )
        code = "import signal; signal.signal(2, signal.default_int_handler); from kfctl.main import main; main()"
        arguments = ("--kfctl-config", str(config), "dashboard", "-o", "json")
        process = await asyncio.create_subprocess_exec(sys.executable, "-c", code, *arguments, stdout=-1, stderr=-1)
        try:
            printed = json.loads(await process.stdout.readline())
            assert printed["url"].startswith(f"http://127.0.0.1:{printed['port']}/#")
            async with page_at(browser, printed["url"]) as tab:
                await tab.verdict("empty")
                assert "ticket" not in tab.page.url
                await records.node(coordinator, "w1")
                second = await Tab.open(browser, printed["url"])
                await second.verdict("denied")
                await second.page.context.close()
                await tab.shows("main tr:has-text('w1')")

                assert (await coordinator.kfctl("operator", "revoke", "alice", "--yes")).exit_code == 0
                await tab.verdict("refused")
                await tab.shows("main.stale tr:has-text('w1')")
                await screenshot(tab, "refused")

                process.send_signal(signal.SIGINT)
                _, errors = await process.communicate()
                assert (process.returncode, b"Traceback" in errors) == (0, False), errors
                await tab.page.keyboard.press("2")
                await tab.verdict("closed")
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()


async def test_bgp_sessions_and_announcements(browser: Browser) -> None:
    fleet = healthy_fleet(5)
    fleet.whole = replace(fleet.whole, cluster=Cluster("v1.34.3", vip=VirtualIP("192.0.2.10", mode="bgp")))
    up = BgpSession("10.0.0.253", "established", 65010, 65001, bfd="up", since=NOW)
    down = BgpSession("10.0.0.254", "down", 65010, 65001, BgpFailure.NO_ANSWER, HOSTILE, since=NOW)
    for name in PLANES:
        status = member(name).status
        assert status is not None
        fleet.change(name, status=replace(status, bgp=BgpStatus((up, down), ("192.0.2.10/32",))))
    async with dashboard(browser, fleet) as (tab, url):
        await tab.shows("tr:has-text('192.0.2.10'):has-text('cp3'):has-text('over BGP')")
        await tab.page.goto(f"{url.partition('#')[0]}#/host?name=cp1")
        assert [(cells[1], cells[3], cells[6]) for cells in await tab.rows("BGP")] == [
            ("Established", "65001", ""),
            ("Down", "65001", f"PortNotAnswering: {SHOWN}"),
        ]
        await tab.shows("section[aria-label=BGP]:has-text('192.0.2.10/32')")
        await screenshot(tab, "bgp")
