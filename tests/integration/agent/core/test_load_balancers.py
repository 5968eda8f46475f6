"""The real haproxy and nginx accept the generated configuration and reload it without dropping clients."""

import contextlib
import http.client
import re
import shutil
import subprocess
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from kubefort.kubeadm.addresses import API_PORT
from kubefort.model.hosts.spec import Balancer, BalancerKind
from kubefort.model.settings.cluster import Failover
from kubefort_agent.core.components.balancer import STATUS_PORT
from kubefort_agent.core.components.haproxy import settings as haproxy_settings
from kubefort_agent.core.components.nginx import settings as nginx_settings
from kubefort_agent.core.resources.live_file import LiveFile
from kubefort_agent.system import Host

from tests.lab.paths import locked
from tests.lab.shell import until
from tests.support.servers.ca import CertificateAuthority
from tests.support.servers.registry import KeyPair, Reply, Request, serving
from tests.support.servers.tls_clients import Clients, Crowd, backend_of

pytestmark = pytest.mark.e2e

ONE, TWO = "127.77.0.1", "127.77.0.2"
PORT = 18443
USER = "nobody"  # glossary: allow
SHUTDOWN_DELAY = 3.0
PAST_THE_RESET = 4.0
KINDS: tuple[BalancerKind, ...] = ("haproxy", "nginx")
SETTINGS: dict[str, Callable[[Balancer], LiveFile]] = {"haproxy": haproxy_settings, "nginx": nginx_settings}
SETTINGS_TESTED = (
    Balancer("haproxy", 8443, ("10.0.0.1", "10.0.0.2", "10.0.0.3")),
    Balancer("haproxy", 8443, ("fd00::1", "fd00::2")),
    Balancer("haproxy", 6443, ("10.0.0.1",), "127.0.0.1"),
)


class Server:
    """What a load balancer sees of an API server: TLS and /readyz. Any other path returns the server's address.

    Attributes:
        failing: The check that /readyz names in its error, or None if the server is ready.
        responds: While this is clear, the server accepts connections, but answers no request.
    """

    def __init__(self, address: str, directory: Path) -> None:
        self.address = address
        self.failing: str | None = None
        self.responds = threading.Event()
        self.responds.set()
        keys = KeyPair(directory / "server.crt", directory / "server.key")
        self._listening = contextlib.ExitStack()
        self._listening.enter_context(serving(self._answer, keys, address, API_PORT))

    def stop(self) -> None:
        """Stop listening. Accepted connections are still served."""
        self.responds.set()
        self._listening.close()

    def _answer(self, request: Request) -> Reply:
        self.responds.wait()
        if request.path == "/readyz" and self.failing:
            return Reply(500, body=f"[+]ping ok\n[-]{self.failing} failed\n".encode())
        return Reply(headers={"Connection": "keep-alive"}, body=self.address.encode())


def binary(name: str) -> str:
    found = shutil.which(name, path="/usr/sbin:/usr/local/sbin:/usr/bin")
    if found is None:
        pytest.fail(f"{name} is not installed: `make integration` installs it")
    return found


@pytest.fixture
def directory() -> Iterator[Path]:
    """A directory for the configuration and CA that the balancer's user can read, unlike pytest's directories."""
    with tempfile.TemporaryDirectory(prefix="kubefort-balancers-") as name:
        Path(name).chmod(0o755)
        ca = CertificateAuthority("kubernetes")
        Path(name, "ca.crt").write_bytes(ca.certificate)
        ca.issue("kube-apiserver", names=("kubernetes",)).write(Path(name), "server")
        yield Path(name)


@pytest.fixture
def clients(directory: Path) -> Clients:
    return Clients(PORT, directory / "ca.crt")


@pytest.fixture
def servers(directory: Path) -> Iterator[dict[str, Server]]:
    with locked("balancer-ports"):  # Two workers can get tests of this file, and the ports are fixed.
        found = {address: Server(address, directory) for address in (ONE, TWO)}
        yield found
        for server in found.values():
            server.stop()


def text(name: BalancerKind, wanted: Balancer, directory: Path) -> bytes:
    return SETTINGS[name](wanted).content.replace(b"/etc/kubernetes/pki", str(directory).encode())


def arguments(name: BalancerKind, path: Path) -> list[str]:
    """Return the same arguments that the components use."""
    if name == "haproxy":
        return [binary(name), "-W", "-db", "-f", str(path)]
    return [binary(name), "-e", "stderr", "-c", str(path), "-g", "daemon off;"]


@pytest.mark.parametrize("wanted", SETTINGS_TESTED, ids=str)
@pytest.mark.parametrize("name", KINDS)
def test_balancer_accepts_its_configuration(name: BalancerKind, wanted: Balancer, directory: Path) -> None:
    path = directory / "settings"
    path.write_bytes(text(name, wanted, directory))
    check_flag = {"haproxy": "-c", "nginx": "-t"}[name]
    result = subprocess.run(
        [*arguments(name, path), check_flag], capture_output=True, text=True, user=USER, cwd="/", timeout=60
    )
    assert result.returncode == 0, result.stderr
    assert "warn" not in result.stderr.lower()


@pytest.mark.parametrize("name", KINDS)
async def test_no_request_fails_when_api_servers_are_added_and_removed(
    name: BalancerKind, directory: Path, servers: dict[str, Server], clients: Clients
) -> None:
    root = directory / "root"
    root.mkdir()
    (root / "proc").symlink_to("/proc")
    (root / directory.parts[1]).symlink_to(f"/{directory.parts[1]}")
    host = Host(root=root)

    async def settle(*addresses: str) -> None:
        wanted = Balancer(name, PORT, addresses)
        content, reload = text(name, wanted, directory), SETTINGS[name](wanted).signal
        resource = LiveFile(directory / f"{name}.conf", content, name, reload)
        assert await resource.diff(host)
        await resource.apply(host)
        assert await resource.diff(host) == ()

    await settle(ONE, TWO)
    with subprocess.Popen(arguments(name, directory / f"{name}.conf"), user=USER, cwd="/") as running:
        try:
            until(f"{name} serves", clients.are_served, 20)
            lasting = clients.connect()
            first = backend_of(lasting)
            with Crowd(clients, pause_s=0.01) as crowd:
                until("both are used", lambda: {*crowd.answers} == {ONE, TWO}, 20)
                for left in (ONE, TWO) * 2:
                    await settle(left)
                    until(f"all come to {left}", lambda left=left: crowd.only(left), 30)
                    assert backend_of(lasting) == first
                await settle(ONE, TWO)
            assert crowd.failed == []
            assert running.poll() is None
        finally:
            running.terminate()


@pytest.fixture
def haproxy(directory: Path, servers: dict[str, Server], clients: Clients) -> Iterator[Crowd]:
    """Clients of both API servers."""
    path = directory / "haproxy.cfg"
    path.write_bytes(text("haproxy", Balancer("haproxy", PORT, (ONE, TWO)), directory))
    with subprocess.Popen(arguments("haproxy", path), user=USER, cwd="/") as running:
        try:
            until("haproxy serves", clients.are_served, 20)
            with Crowd(clients, pause_s=0.1) as crowd:
                yield crowd
            assert crowd.failed == []
        finally:
            running.terminate()


def test_no_request_fails_when_an_api_server_shuts_down(
    haproxy: Crowd, servers: dict[str, Server], directory: Path
) -> None:
    """A stopping API server reports not ready, and stops listening after its --shutdown-delay-duration."""
    servers[ONE].failing = "shutdown"
    time.sleep(SHUTDOWN_DELAY)
    servers.pop(ONE).stop()
    assert haproxy.only(TWO)
    servers[ONE] = Server(ONE, directory)
    until("they come back", lambda: haproxy.only(ONE, TWO), 30)


def test_all_servers_are_used_if_none_is_ready(haproxy: Crowd, servers: dict[str, Server]) -> None:
    """All servers report not ready while etcd elects a leader, but most requests succeed a moment later."""
    for server in servers.values():
        server.failing = "shutdown"
    time.sleep(5)
    assert haproxy.only(ONE, TWO)


@pytest.fixture
def watch(directory: Path, servers: dict[str, Server], clients: Clients) -> Iterator[http.client.HTTPSConnection]:
    """An open connection through a haproxy that finds a fault in 0.4 s, and closes connections 2.5 s later."""
    path = directory / "haproxy.cfg"
    content = haproxy_settings(Balancer("haproxy", PORT, (ONE, TWO)), Failover(2, 4)).content
    path.write_bytes(re.sub(rb"\b[12]s\b", b"200ms", content).replace(b"/etc/kubernetes/pki", bytes(directory)))
    with subprocess.Popen(arguments("haproxy", path), user=USER, cwd="/") as running:
        try:
            until("haproxy serves", clients.are_served, 20)
            with contextlib.closing(clients.connect()) as connection:
                yield connection
        finally:
            running.terminate()


def stall(server: Server, fault: str, stalled: bool = True) -> None:
    server.failing = fault if stalled else None
    if stalled and fault == "frozen":
        server.responds.clear()
    else:
        server.responds.set()


def wait_until_avoided(server: Server, clients: Clients) -> None:
    def avoided() -> bool:
        with urllib.request.urlopen(f"http://127.0.0.1:{STATUS_PORT}/;csv", timeout=10) as page:
            rows = [line.split(",") for line in page.read().decode().splitlines()]
        return any(row[:2] == ["kube-apiserver", server.address] and row[17].startswith("NOLB") for row in rows)

    until("haproxy avoids the server", avoided, 20, interval=0.05)
    # With one connection to each server, leastconn would use the slow one again.
    with contextlib.closing(clients.connect()) as one, contextlib.closing(clients.connect()) as two:
        assert server.address not in (backend_of(one), backend_of(two))


@pytest.mark.parametrize("fault", ["frozen", "etcd"])
def test_slow_server_loses_new_connections_first_and_open_ones_later(
    watch: http.client.HTTPSConnection, servers: dict[str, Server], clients: Clients, fault: str
) -> None:
    used = servers[backend_of(watch)]
    stall(used, fault)
    wait_until_avoided(used, clients)
    stall(used, fault, stalled=False)
    assert backend_of(watch) == used.address
    stall(used, fault)
    with contextlib.suppress(ConnectionResetError):
        assert watch.sock.recv(1) == b""


def test_server_that_shuts_down_keeps_its_connections(
    watch: http.client.HTTPSConnection, servers: dict[str, Server], clients: Clients
) -> None:
    used = servers[backend_of(watch)]
    stall(used, "shutdown")
    wait_until_avoided(used, clients)
    time.sleep(PAST_THE_RESET)
    assert backend_of(watch) == used.address


@pytest.mark.parametrize("fault", ["frozen", pytest.param("etcd", marks=pytest.mark.slow)])
def test_no_connection_is_closed_if_all_servers_stall_and_recover_at_different_times(
    watch: http.client.HTTPSConnection, servers: dict[str, Server], fault: str
) -> None:
    used = servers[backend_of(watch)]
    other = next(each for each in servers.values() if each is not used)
    for server, stalled, seconds in ((used, True, 0.7), (other, True, PAST_THE_RESET), (other, False, 0.7)):
        stall(server, fault, stalled)
        time.sleep(seconds)
    stall(used, fault, stalled=False)
    assert backend_of(watch) == used.address
