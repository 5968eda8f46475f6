"""The real haproxy and nginx with our settings: they accept them, read them again, and lose nobody over it."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from kubefort.model.spec import Balancer, BalancerKind
from kubefort_agent.components.haproxy import settings as haproxy_settings
from kubefort_agent.components.nginx import settings as nginx_settings
from kubefort_agent.host import Host
from kubefort_agent.resources import LiveFile

from tests.lab.shell import until
from tests.support.servers.fake_api import Crowd, Server, ca, connect, who

ONE, TWO = "127.77.0.1", "127.77.0.2"
PORT = 18443
SHUTDOWN_DELAY = 3.0
PROGRAMS: tuple[BalancerKind, ...] = ("haproxy", "nginx")
SETTINGS = {"haproxy": haproxy_settings, "nginx": nginx_settings}
SETTINGS_TESTED = (
    Balancer("haproxy", 8443, ("10.0.0.1", "10.0.0.2", "10.0.0.3")),
    Balancer("haproxy", 8443, ("fd00::1", "fd00::2")),
    Balancer("haproxy", 6443, ("10.0.0.1",), "127.0.0.1"),
)


def program(name: str) -> str:
    found = shutil.which(name, path="/usr/sbin:/usr/local/sbin:/usr/bin")
    if found is None:
        pytest.fail(f"{name} is not installed: `make integration` installs it")
    return found


@pytest.fixture
def directory() -> Iterator[Path]:
    """Where settings and authority lie, readable for the programs' user as on a host; pytest's own folders are not."""
    with tempfile.TemporaryDirectory(prefix="kubefort-balancers-") as name:
        Path(name).chmod(0o755)
        yield Path(name)


@pytest.fixture
def servers(directory: Path) -> Iterator[dict[str, Server]]:
    found = {address: Server(address, directory) for address in (ONE, TWO)}
    yield found
    for server in found.values():
        server.stop()


def text(name: BalancerKind, wanted: Balancer, directory: Path) -> bytes:
    return SETTINGS[name](wanted).content.replace(b"/etc/kubernetes/pki", str(directory).encode())


def arguments(name: BalancerKind, path: Path) -> list[str]:
    """As the components have them."""
    if name == "haproxy":
        return [program(name), "-W", "-db", "-f", str(path)]
    return [program(name), "-e", "stderr", "-c", str(path), "-g", "daemon off;"]


@pytest.mark.parametrize("wanted", SETTINGS_TESTED, ids=str)
@pytest.mark.parametrize("name", PROGRAMS)
def test_the_program_accepts_its_settings(name: BalancerKind, wanted: Balancer, directory: Path) -> None:
    ca(directory)
    path = directory / "settings"
    path.write_bytes(text(name, wanted, directory))
    look = {"haproxy": "-c", "nginx": "-t"}[name]
    said = subprocess.run(
        [*arguments(name, path), look], capture_output=True, text=True, user="nobody", cwd="/", timeout=60
    )
    assert said.returncode == 0, said.stderr
    assert "warn" not in said.stderr.lower()


@pytest.mark.parametrize("name", PROGRAMS)
async def test_nobody_is_lost_when_api_servers_come_and_go(
    name: BalancerKind, directory: Path, servers: dict[str, Server]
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
    with subprocess.Popen(arguments(name, directory / f"{name}.conf"), user="nobody", cwd="/") as running:
        try:
            until(f"{name} serves", lambda: answers(directory), 20)
            lasting = connect(PORT, directory)
            first = who(lasting)
            with Crowd(PORT, directory) as crowd:
                until("both are used", lambda: {*crowd.answers} == {ONE, TWO}, 20)
                for left in (ONE, TWO) * 2:
                    await settle(left)
                    until(f"all come to {left}", lambda left=left: crowd.only(left), 30)
                    assert who(lasting) == first
                await settle(ONE, TWO)
            assert crowd.failed == []
            assert running.poll() is None
        finally:
            running.terminate()


def answers(directory: Path) -> bool:
    try:
        return bool(who(connect(PORT, directory)))
    except OSError:
        return False


@pytest.fixture
def haproxy(directory: Path, servers: dict[str, Server]) -> Iterator[Crowd]:
    """Clients of both API servers."""
    path = directory / "haproxy.cfg"
    path.write_bytes(text("haproxy", Balancer("haproxy", PORT, (ONE, TWO)), directory))
    with subprocess.Popen(arguments("haproxy", path), user="nobody", cwd="/") as running:
        try:
            until("haproxy serves", lambda: answers(directory), 20)
            with Crowd(PORT, directory) as crowd:
                yield crowd
            assert crowd.failed == []
        finally:
            running.terminate()


def test_nobody_notices_when_an_api_server_stops(haproxy: Crowd, servers: dict[str, Server], directory: Path) -> None:
    """As it does: not ready, and when its --shutdown-delay-duration is over, it listens no more."""
    for _ in range(3):
        servers[ONE].ready = False
        time.sleep(SHUTDOWN_DELAY)
        servers.pop(ONE).stop()
        assert haproxy.only(TWO)
        servers[ONE] = Server(ONE, directory)
        until("they come back", lambda: haproxy.only(ONE, TWO), 30)


def test_where_none_is_ready_all_are_asked(haproxy: Crowd, servers: dict[str, Server]) -> None:
    """Each says so while etcd elects a leader, and most requests are answered a moment later."""
    for server in servers.values():
        server.ready = False
    time.sleep(5)
    assert haproxy.only(ONE, TWO)
