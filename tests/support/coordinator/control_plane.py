"""The simulator's etcd and Kubernetes, for a coordinator that runs on the real clock."""

import contextlib
from collections.abc import AsyncGenerator, Awaitable, Iterator
from typing import Any
from unittest.mock import patch

from kubefort.errors import Unavailable
from kubefort_coordinator.core.clients.etcd.client import EtcdClient
from kubefort_coordinator.core.clients.kubernetes import http
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import version_of
from kubefort_coordinator.core.state.records.documents import HostRecord

from tests.explore import rest, rpc
from tests.explore.etcd import Member, Raft
from tests.explore.kubernetes import Api, Kubelet

ETCD_VERSION = "3.6.13"


def _is_real(server: str) -> bool:
    """A test's real API server is on loopback, and has a free port instead of a host's 6443."""
    return server.startswith(("https://127.", "https://localhost:")) and not server.endswith(":6443")


class ControlPlane:
    """A cluster that is as healthy as the coordinator's records say.

    Each host that has joined has a Ready node with the version of its record, and its etcd member if it has one.
    """

    def __init__(self) -> None:
        self.etcd = Raft({})
        self.api = Api(self.etcd.data)
        self._kubelets: dict[str, Kubelet] = {}
        self.api.kubelets = self._kubelets
        self._changed_hosts: set[str] = set()
        self._reconciled_revision = 0

    @contextlib.contextmanager
    def answering(self) -> Iterator[None]:
        """Answer this process's requests to API servers, except those to a real one that a test runs on loopback."""
        real_request, real_lines = http.request, http.lines

        def request(tls: Any, server: str, *arguments: Any, **options: Any) -> Awaitable[http.Response]:
            send = real_request if _is_real(server) else self._request
            return send(tls, server, *arguments, **options)

        def lines(tls: Any, server: str, *arguments: Any) -> AsyncGenerator[bytes]:
            watch = real_lines if _is_real(server) else self._watch
            return watch(tls, server, *arguments)

        with patch.multiple(http, request=request, lines=lines):
            yield

    def follow(self, coordinator: Coordinator) -> None:
        """Follow the records of a coordinator, and answer its requests to etcd."""
        real_client = coordinator.etcd

        def etcd(*hosts: HostRecord) -> EtcdClient:
            client = real_client(*hosts)
            client._channel = lambda endpoint: rpc.Channel(lambda: self._member(endpoint), rpc.Client("", b""))
            return client

        coordinator.etcd = etcd
        coordinator.records.watchers.append(self._note_change)
        self._records = coordinator.records
        self._publisher = coordinator.publisher
        self._changed_hosts = {host.name for host in coordinator.records.hosts()}

    def _note_change(self, kind: str, name: str) -> None:
        if kind == "host":
            self._changed_hosts.add(name)

    def _start_hosts(self) -> None:
        for name in sorted(self._changed_hosts):
            host = self._records.host(name)
            if host is None or not host.joined:
                continue
            if host.etcd is not None and not any(member.name == name for member in self.etcd.members):
                self.etcd.add(f"https://{host.address}:2380").start(name, ETCD_VERSION)
            version = version_of(self._records.require_cluster(), host)
            if host.node_upgrade is not None and host.node_upgrade.step == "node":
                version = host.node_upgrade.version
            kubelet = Kubelet(version, "boot-1", host.address, silent_s=None)
            if self._kubelets.get(name) != kubelet:
                self._kubelets[name] = kubelet
                self.api.register(name)
                self.api._node(self.api.get("nodes", name))
        self._changed_hosts.clear()

    def run_controllers(self) -> None:
        """Have Kubernetes' controllers catch up after a change."""
        for _ in range(3):
            self.api.reconcile()

    def _member(self, endpoint: str) -> Member:
        self._start_hosts()
        for member in self.etcd.members:
            if member.peer_url == endpoint.replace(":2379", ":2380"):
                return member
        raise rpc.failure("Connection refused")

    async def _request(
        self, tls: object, server: str, method: str, path: str, body: bytes = b"", **options: Any
    ) -> http.Response:
        code, document = self._serve(server, method, path, body, options.get("accept", ""))
        return http.Response(code, rest.encode(document))

    def _serve(self, server: str, method: str, path: str, body: bytes, accept: str) -> rest.Response:
        self._start_hosts()
        hosts = [host for host in self._records.control_plane_hosts() if server == f"https://{host.address}:6443"]
        if not hosts or hosts[0].name not in self._kubelets:
            raise Unavailable(f"request to {server} failed: Connection refused")
        if path == "/version":
            return 200, {"gitVersion": self._publisher.spec(hosts[0].name).running.cluster.kubernetes_version}
        if path.startswith(("/readyz", "/metrics")) or rest.parse(path).part == "log":
            return 200, b""
        if self._reconciled_revision != self.etcd.data.revision:
            self.run_controllers()
            self._reconciled_revision = self.etcd.data.revision
        return self.api.serve(method, path, body, accept)

    async def _watch(self, tls: object, server: str, *_: object) -> AsyncGenerator[bytes]:
        raise Unavailable(f"{server} serves no watches")
        yield
