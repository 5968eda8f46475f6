"""A Lease is released only if this host has recorded its holder in an earlier boot, and it is unchanged."""

import json
import socket
from collections.abc import Callable
from dataclasses import dataclass, field
from http import HTTPStatus
from io import BytesIO
from typing import Any

import pytest
from kubefort.model.hosts.spec import NodeSpec
from kubefort.system import files, paths
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.core.watchers.watcher import Scope
from kubefort_agent.features.healing import leader_leases
from kubefort_agent.features.healing.leader_leases import LeaderLeaseWatcher
from kubefort_agent.system import Host
from msgspec.structs import replace

from tests.support.agent.specs import make_spec
from tests.support.booted import boot
from tests.support.servers.ca import CertificateAuthority

MANAGER = "kube-controller-manager"
OLD = f"{socket.gethostname()}_old"
NEW = f"{socket.gethostname()}_new"


@dataclass
class ControlPlane:
    """Stands for the API server, which has only the controller manager's Lease, and for that local process."""

    host: Host
    holder: str = OLD
    version: int = 1
    local_process_leads: bool = True
    before_write: Callable[[], None] = lambda: None
    spec: NodeSpec = field(default_factory=make_spec)

    def answer(self, method: str, path: str, body: str | None) -> tuple[int, str]:
        if path == "/metrics":
            status = int(self.local_process_leads)
            return HTTPStatus.OK, f'# TYPE gauge\nleader_election_master_status{{name="{MANAGER}"}} {status}\n'
        if not path.endswith(f"/namespaces/kube-system/leases/{MANAGER}"):
            return HTTPStatus.NOT_FOUND, "{}"
        if method == "PUT":
            self.before_write()
            written = json.loads(body or "")
            if written["metadata"]["resourceVersion"] != str(self.version):
                return HTTPStatus.CONFLICT, "{}"
            assert written["spec"]["leaseDurationSeconds"] == 15
            self.take(written["spec"]["holderIdentity"])
        spec = {"holderIdentity": self.holder, "leaseDurationSeconds": 15}
        return HTTPStatus.OK, json.dumps({"metadata": {"resourceVersion": str(self.version)}, "spec": spec})

    def take(self, holder: str) -> None:
        self.holder = holder
        self.version += 1

    async def run_agent(self, boot_id: str) -> list[str]:
        """Let a new agent check twice, and return the reasons of its events."""
        boot(self.host.root, 10, boot_id)
        report = StatusReporter("cp1")
        watcher = LeaderLeaseWatcher(Scope(self.host, report, lambda: self.spec))
        await watcher.check_and_report()
        await watcher.check_and_report()
        return [event.reason for event in report.events]


@pytest.fixture
def plane(host: Host, monkeypatch: pytest.MonkeyPatch) -> ControlPlane:
    plane = ControlPlane(host)

    class Connection:
        def __init__(self, *_: Any, **__: Any) -> None:
            self.response: Any = None

        def request(self, method: str, path: str, body: str | None = None, *_: Any) -> None:
            status, text = plane.answer(method, path, body)
            self.response = type("Response", (BytesIO,), {"status": status})(text.encode())

        def getresponse(self) -> Any:
            return self.response

        def close(self) -> None:
            self.response = None

    files.write(host.path(paths.PKI / "ca.crt"), CertificateAuthority().certificate)
    monkeypatch.setattr(leader_leases.http.client, "HTTPSConnection", Connection)
    monkeypatch.setattr(LeaderLeaseWatcher, "_with_credentials", lambda _, context: context)
    return plane


async def test_the_holder_from_the_previous_boot_is_removed_once(plane: ControlPlane) -> None:
    assert await plane.run_agent("first") == []
    plane.local_process_leads = False
    assert await plane.run_agent("second") == ["LeaseReleased"]
    assert (plane.holder, plane.version) == ("", 2)


async def test_a_restart_of_the_agent_releases_nothing(plane: ControlPlane) -> None:
    await plane.run_agent("first")
    await plane.run_agent("first")
    assert plane.holder == OLD


async def test_a_holder_on_another_host_with_the_same_hostname_stays(plane: ControlPlane) -> None:
    plane.local_process_leads = False
    await plane.run_agent("first")
    await plane.run_agent("second")
    assert plane.holder == OLD


async def test_a_process_of_this_boot_keeps_its_lease(plane: ControlPlane) -> None:
    await plane.run_agent("first")
    plane.take(NEW)
    await plane.run_agent("second")
    assert plane.holder == NEW


async def test_a_lease_that_is_taken_between_the_read_and_the_write_stays(plane: ControlPlane) -> None:
    await plane.run_agent("first")
    plane.before_write = lambda: plane.take("cp2_live")
    assert await plane.run_agent("second") == []
    assert plane.holder == "cp2_live"


@pytest.mark.parametrize(("boot_id", "paused_until"), [("", 0.0), ("second", 9e12)])
async def test_nothing_is_released_in_an_unknown_boot_or_on_a_paused_host(
    plane: ControlPlane, boot_id: str, paused_until: float
) -> None:
    await plane.run_agent("first")
    plane.spec = replace(plane.spec, paused_until=paused_until)
    await plane.run_agent(boot_id)
    assert plane.holder == OLD
