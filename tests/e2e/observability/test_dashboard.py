"""One page, which is never reloaded, follows a real cluster through a power cut and an upgrade.

The packaged `kfctl dashboard` runs on a worker with a viewer's credentials. Screenshots are saved in build/dashboard.
"""

import asyncio
import json
import subprocess
from collections.abc import Iterator

import pytest

from tests.lab import Host, Lab, bundle
from tests.lab.artifacts import CURRENT, PREVIOUS_MINOR
from tests.support.cluster.background_command import BackgroundCommand
from tests.support.cluster.operator import Operator
from tests.support.kfctl.dashboard import Tab, chromium
from tests.support.paths import REPOSITORY
from tests.support.servers.processes import free_ports

pytestmark = pytest.mark.timeout(3600)

SCREENSHOTS = REPOSITORY / "build" / "dashboard"
VIEWER = ("kfctl", "--kfctl-config=/root/viewer.json")
PORT = 8440


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", PREVIOUS_MINOR, 3, 1)
    operator.settings["store"] = "etcd"
    operator.build_from_file()
    return operator


@pytest.fixture
def url(operator: Operator) -> Iterator[str]:
    """Start the dashboard, and forward another local port to it, as `ssh -L` does."""
    desk = operator.workers[0]
    operator.first.write("/root/viewer.csr", json.loads(desk.run(*VIEWER, "operator", "request", "-o", "json"))["csr"])
    grant = operator.first.run(
        "kfctl", "operator", "create", "eve", "--role=viewer", "--csr=/root/viewer.csr", "-ojson"
    )
    desk.write("/root/grant.json", grant)
    desk.run(*VIEWER, "operator", "accept", "/root/grant.json")
    (local,) = free_ports(1)
    inside = ("socat", f"TCP-LISTEN:{PORT},bind={desk.address},fork", f"TCP:127.0.0.1:{PORT}")
    outside = ("socat", f"TCP-LISTEN:{local},bind=127.0.0.1,fork", f"TCP:{desk.address}:{PORT}")
    with (
        BackgroundCommand(desk, *inside),
        subprocess.Popen(outside) as forward,
        BackgroundCommand(desk, *VIEWER, "dashboard", f"--port={PORT}") as dashboard,
    ):
        try:
            yield dashboard.wait_for(r"http://\S+")[0].replace(f":{PORT}/", f":{local}/")
        finally:
            forward.terminate()
            print(dashboard.output)


async def screenshot(tab: Tab, name: str) -> None:
    print(f"screenshot {name}: {await tab.page.title()}")
    await tab.page.screenshot(path=SCREENSHOTS / f"{name}.png", full_page=True)


def row(panel: str, *texts: str) -> str:
    return f"section[aria-label='{panel}'] tr" + "".join(f":has-text('{text}')" for text in texts)


def coordinator(operator: Operator) -> Host:
    return next(host for host in operator.control_planes if host.run("ss", "-Hltn", "sport = :7444").strip())


async def power_cut(tab: Tab, operator: Operator) -> None:
    victim = coordinator(operator)
    await asyncio.to_thread(operator.lab.cut_power, victim)
    await tab.shows("main.stale")
    await screenshot(tab, "2-stale")
    await tab.shows("[data-failover]", 120)
    await tab.shows(row("Hosts", victim.name, "Unreachable"))
    await tab.shows(row("etcd", victim.name, "Unhealthy"))
    await tab.shows(row("etcd", "Leader"))
    survivors = [host.name for host in operator.control_planes if host != victim]
    await tab.shows(", ".join(f"{row('Addresses', operator.vip)} td:nth-child(3) a:text-is('{n}')" for n in survivors))
    await tab.verdict("unhealthy")
    await tab.page.locator(".finding summary", has_text=f"{victim.name}:").first.click()
    await screenshot(tab, "3-power-cut")
    await asyncio.to_thread(operator.lab.restore_power, victim)
    await tab.verdict("healthy", 240)


async def upgrade(tab: Tab, operator: Operator) -> None:
    leader = coordinator(operator)
    await asyncio.to_thread(leader.put, bundle.ensure(CURRENT), "/root/bundle-new")
    with BackgroundCommand(
        leader, "kfctl", "upgrade", "apply", CURRENT, "--yes", "--bundle=/root/bundle-new"
    ) as command:
        await tab.page.locator(".running-operation a", has_text=CURRENT).click(timeout=420_000)
        await tab.shows(".lane:has(.label:text-is('w1')) .bar.running", 1500)
        await screenshot(tab, "4-upgrading")
        await asyncio.to_thread(command.succeed, 900)
    await tab.shows("main header :text-is('Succeeded')")
    await tab.verdict("healthy", 120)
    await screenshot(tab, "5-timeline")
    assert {cells[0] for cells in await tab.rows("Slowest hosts")} == {host.name for host in operator.hosts}
    assert "upgrade-nodes" in [cells[0] for cells in await tab.rows("Time by step")]
    await tab.page.keyboard.press("1")
    assert {cells[4] for cells in await tab.rows("Hosts")} == {CURRENT}
    assert [cells[1] for cells in await tab.rows("Snapshots")][:1] == ["Verified"]
    await screenshot(tab, "6-upgraded")
    await tab.page.emulate_media(color_scheme="dark")
    await screenshot(tab, "7-dark")
    await tab.page.get_by_role("link", name="cp2").first.click()
    await tab.shows(row("Components", "etcd", "static-pod"))
    await screenshot(tab, "8-host")


async def test_the_page_follows_a_power_cut_and_an_upgrade(operator: Operator, url: str) -> None:
    async with chromium() as browser:
        tab = await Tab.open(browser, url)
        try:
            await tab.verdict("healthy", 120)
            await tab.shows(row("etcd", "Leader"))
            assert [cells[1] for cells in await tab.rows("Hosts")] == ["Ready"] * 4
            await screenshot(tab, "1-healthy")
            await power_cut(tab, operator)
            await upgrade(tab, operator)
        finally:
            await screenshot(tab, "9-last")
    origin = url.partition("#")[0]
    assert [each.partition("#")[0] for each in tab.requests].count(origin) == 1
    assert all(each.startswith(origin) for each in tab.requests)
    assert tab.errors == []
    assert "operator/eve" not in coordinator(operator).run("kfctl", "audit", "--user=eve", "-o", "json")
