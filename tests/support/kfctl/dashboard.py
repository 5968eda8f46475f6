"""The documents of a fleet of any size, and a headless Chromium, for the tests of `kfctl dashboard`."""

import contextlib
import shutil
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Any

from kubefort.model.hosts.status import CertificateState, Condition, Event, Facts, NodeStatus
from kubefort.model.operations.operation import OperationState, PhaseState
from kubefort.model.operations.phases import summarized
from kubefort.model.reports.etcd_status import EtcdMember, EtcdStatus
from kubefort.model.reports.fleet import HostQuery
from kubefort.model.reports.health import ClusterHealth
from kubefort.model.reports.overview import HostOverview, Overview, ServiceAddressOverview, SnapshotOverview
from kubefort.model.settings.cluster import Cluster, RunMode, VirtualIP
from msgspec.structs import replace
from playwright.async_api import Browser, Page, async_playwright

from tests.support.kfctl.overviews import queried

NOW = time.time()
PLANES = ("cp1", "cp2", "cp3")


def member(name: str) -> HostOverview:
    plane = name in PLANES
    modes: dict[str, RunMode] = {"kubelet": "systemd"}
    if plane:
        modes |= {"etcd": "static-pod", "kube-apiserver": "static-pod"}
    status = NodeStatus(
        1,
        True,
        Facts(name, "m", "10.0.0.1"),
        tuple(Condition(each, True) for each in modes),
        version="9",
        vip={"holder": name == "cp1"} if plane else {},
        certificates=(CertificateState("kubelet", "kubernetes", "3f", 1.0, NOW + 300 * 86400),),
    )
    role = "control-plane" if plane else "worker"
    return HostOverview(name, role, "10.0.0.1", "node", 1, True, NOW, status, modes, "v1.34.3")


def upgrade(names: list[str], slow: str = "") -> OperationState:
    """Return a finished upgrade that takes 10 s, and then 2 s and 5 s for each host, but 2 s and 60 s for `slow`."""
    steps = [("preflight", "", 10.0)]
    for name in names:
        steps += [("gate", name, 2.0), ("upgrade-nodes", name, 60.0 if name == slow else 5.0)]
    clock = created = NOW - sum(step[2] for step in steps)
    phases = []
    for step, host, seconds in steps:
        phases.append(PhaseState(step, f"Run {step} {host}", "done", clock, clock + seconds, host=host))
        clock += seconds
    return OperationState("upgrade-2", "upgrade", "Upgrade to v1.34.3", "succeeded", tuple(phases), created, clock)


def healthy_fleet(size: int) -> Fleet:
    """Return cp1 to cp3 and the workers w4, w5, ..., after an upgrade in which the last host but one was slow."""
    names = [*PLANES, *(f"w{number}" for number in range(4, size + 1))]
    operation = upgrade(names, slow=names[-2])
    overview = Overview(
        "9",
        NOW,
        Cluster("v1.34.3", vip=VirtualIP("10.0.0.100")),
        tuple(map(member, names)),
        (operation,),
        snapshots=(SnapshotOverview("before-upgrade", NOW - 600, NOW - 590, 4 << 20, 21, 20, "v1.33.4"),),
        store="etcd",
        address="10.0.0.1",
        service_addresses=(ServiceAddressOverview("10.0.0.200", "default/web", ("w4",), ("w4", "cp2")),),
    )
    members = (EtcdMember(name, name, True, name == "cp2", version="3.5.16", db_size=5 << 20) for name in PLANES)
    return Fleet(overview, EtcdStatus(tuple(members)))


@contextlib.asynccontextmanager
async def chromium() -> AsyncIterator[Browser]:
    """Start the system's Chromium."""
    binary = shutil.which("chromium")
    assert binary, "chromium is not installed: run `make apt-test`"
    async with async_playwright() as playwright:
        yield await playwright.chromium.launch(executable_path=binary)


@dataclass
class Tab:
    """A page in a browser profile of its own, with the URLs that it requested and its script and CSP errors."""

    page: Page
    requests: list[str] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)

    @classmethod
    async def open(cls, browser: Browser, url: str) -> Tab:
        context = await browser.new_context(viewport={"width": 1360, "height": 900})
        tab = cls(await context.new_page())
        tab.page.set_default_timeout(60_000)
        tab.page.on("request", lambda request: tab.requests.append(request.url))
        tab.page.on("pageerror", lambda error: tab.errors.append(str(error)))
        await tab.page.expose_function("violated", lambda directive: tab.errors.append(directive))
        await tab.page.add_init_script(
            "addEventListener('securitypolicyviolation', e => violated(e.violatedDirective))"
        )
        await tab.page.goto(url)
        return tab

    async def verdict(self, kind: str, seconds: float = 60.0) -> None:
        await self.shows(f"[data-verdict={kind}]", seconds)

    async def shows(self, selector: str, seconds: float = 60.0) -> None:
        await self.page.locator(selector).first.wait_for(timeout=seconds * 1000)

    async def rows(self, panel: str) -> list[list[str]]:
        """Return the text of the table cells in a panel."""
        rows = self.page.locator(f"section[aria-label='{panel}'] > .scroll tbody tr")
        await rows.first.wait_for()
        found: list[list[str]] = await rows.evaluate_all("rows => rows.map(r => [...r.cells].map(c => c.textContent))")
        return found


@dataclass
class Fleet:
    """The documents that the dashboard shows, in place of its client. The simulator has no fleet of this size.

    Attributes:
        whole: The overview with all hosts and all phases.
    """

    address = "10.0.0.1:7444"

    whole: Overview
    members: EtcdStatus
    health: ClusterHealth = field(default_factory=ClusterHealth)
    history: tuple[Event, ...] = ()
    last_check: ClusterHealth | None = None

    def change(self, name: str, /, **changes: Any) -> None:
        hosts = (replace(host, **changes) if host.name == name else host for host in self.whole.hosts)
        self.whole = replace(self.whole, hosts=tuple(hosts))

    def connect(self, *_: object, **__: object) -> contextlib.nullcontext[Fleet]:
        """Stand in for `kfctl.dashboard.source.connect`."""
        return contextlib.nullcontext(self)

    async def overview(self, query: HostQuery, *, with_last_check: bool) -> Overview:
        operations = tuple(map(summarized, self.whole.operations))
        health = self.last_check if with_last_check else None
        return queried(replace(self.whole, health=health, operations=operations), query)

    async def checked_overview(self, query: HostQuery) -> Overview:
        self.last_check = self.health
        return await self.overview(query, with_last_check=True)

    async def operation(self, id: str) -> OperationState:
        return next(state for state in self.whole.operations if state.id == id)

    async def etcd_status(self) -> EtcdStatus:
        return self.members

    async def events(self, host: str, *, follow: bool) -> AsyncIterator[Event]:
        for event in self.history:
            yield event
