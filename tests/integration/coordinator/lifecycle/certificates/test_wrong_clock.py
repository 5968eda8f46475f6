"""Start the real coordinator, agent and kfctl with a wrong clock, and then correct it."""

import asyncio
import contextlib
import json
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import msgspec
import pytest
from kfctl.api import credentials
from kfctl.api.client import Client
from kubefort.errors import Unavailable
from kubefort.model import document
from kubefort.model.reports.overview import Overview
from kubefort.pki import identity
from kubefort.pki.ca import CertificateAuthority
from kubefort.pki.identity import Identity
from kubefort.system import files, paths
from kubefort.system.retry import within
from kubefort_agent.core.resources.kubeconfig import parse_kubeconfig
from kubefort_agent.system import Host

from tests.support.agent.certificates import CA
from tests.support.coordinator.agent import install
from tests.support.coordinator.loopback import LONG, Loopback
from tests.support.wrong_clock import CERTIFICATES, DAY, HOUR, YEAR, Clock

COORDINATOR, AGENT = ("-m", "kubefort_coordinator.main"), ("-m", "tests.support.wrong_clock")
POLL_S = 0.05

pytestmark = pytest.mark.e2e


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Loopback]:
    """Yield a stopped coordinator, after w-1 has enrolled. The host's files are in `tmp_path`/root."""
    loopback = Loopback(tmp_path)
    await loopback.start()
    await install(loopback, tmp_path / "root", "w-1", "worker")
    await loopback.stop()
    yield loopback
    loopback.release_ports()


def coordinator(site: Loopback, clock: Clock) -> contextlib.AbstractAsyncContextManager[object]:
    ports = ("--enrolment-port", site.enrolment_port, "--fleet-port", site.fleet_port, "--no-metrics")
    return clock.python(*COORDINATOR, "--state-dir", site.directory / "state", "run", "--listen", "127.0.0.1", *ports)


async def overview(site: Loopback, condition: Callable[[Overview], object], who: Identity | None = None) -> Overview:
    """Wait for an overview that meets the condition. Each attempt is a new TLS connection, on the machine's clock."""
    async with asyncio.timeout(LONG):
        while True:
            with contextlib.suppress(Unavailable):
                async with Client(credentials.admitted(site.fleet_address, who or site.operator)) as client:
                    if condition(found := await client.overview()):
                        return found
            await asyncio.sleep(POLL_S)


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(LONG):
        while not condition():
            await asyncio.sleep(POLL_S)


async def doctor(site: Loopback, clock: Clock) -> list[dict[str, str]]:
    """Return the findings of `kfctl doctor`, which also renews the operator's certificate if that is due."""
    command = ("-c", "from kfctl.main import main; main()", "--kfctl-config", site.config, "doctor", "-o", "json")
    async with clock.python(*command, stdout=asyncio.subprocess.PIPE) as process:
        output, _ = await within(LONG, process.communicate())
    found: list[dict[str, str]] = json.loads(output)
    return found


def has_reported(seen: Overview) -> bool:
    return seen.hosts[0].connected and seen.hosts[0].status is not None


@pytest.mark.parametrize("ahead_s", [2 * HOUR, 30 * YEAR, -20 * YEAR])
async def test_coordinator_serves_as_soon_as_its_clock_is_corrected(
    site: Loopback, tmp_path: Path, ahead_s: int
) -> None:
    clock = Clock(tmp_path / "clock", ahead_s)
    async with coordinator(site, clock), asyncio.timeout(LONG):
        while True:  # the server certificate is issued before the port opens
            with contextlib.suppress(Unavailable):
                await asyncio.to_thread(identity.fetch_ca, site.enrolment_address, site.pin)
                break
            await asyncio.sleep(POLL_S)
        clock.set(0)
        async with Client(credentials.admitted(site.fleet_address, site.operator)) as client:
            await within(LONG, client._channel.channel_ready())
            assert abs((await client.overview()).time - time.time()) < LONG


@pytest.mark.parametrize(("coordinator_s", "agent_s"), [(2 * HOUR, 0), (-5 * YEAR, 0), (0, 5 * YEAR), (0, -20 * YEAR)])
async def test_a_wrong_clock_is_named(site: Loopback, tmp_path: Path, coordinator_s: int, agent_s: int) -> None:
    async with (
        coordinator(site, Clock(tmp_path / "a", coordinator_s)),
        Clock(tmp_path / "b", agent_s).python(*AGENT, tmp_path / "root"),
    ):
        seen = await overview(site, has_reported)
    assert [each.hosts for each in seen.findings if each.reason == "ClockSkew"] == [("w-1",)]


async def test_doctor_names_the_clock_if_the_whole_site_has_the_same_wrong_time(site: Loopback, tmp_path: Path) -> None:
    clock = Clock(tmp_path / "clock", 2 * HOUR)
    async with coordinator(site, clock), clock.python(*AGENT, tmp_path / "root"):
        await overview(site, has_reported)
        assert "ClockSkew" in [each["reason"] for each in await doctor(site, Clock(tmp_path / "laptop"))]
        clock.set(5 * YEAR)
        assert f"clock shows {time.gmtime(time.time() + 5 * YEAR).tm_year}" in str(await doctor(site, clock))


@pytest.mark.parametrize("coordinator_s", [300 * DAY, -5 * YEAR])
async def test_a_renewal_by_a_wrong_clock_locks_no_client_out(
    site: Loopback, tmp_path: Path, coordinator_s: int
) -> None:
    ahead, wrong = Clock(tmp_path / "ahead", 300 * DAY), Clock(tmp_path / "wrong", coordinator_s)
    place = Host(tmp_path / "root").path(paths.IDENTITY)
    before = Identity.load(place)
    async with coordinator(site, wrong):
        async with ahead.python(*AGENT, tmp_path / "root"):
            await until(lambda: Identity.load(place) != before)
            await doctor(site, ahead)
        operator = credentials.load(tmp_path / "kfctl.json").identity
        assert operator != site.operator
        assert operator.expires >= site.operator.expires
        assert Identity.load(place).expires >= before.expires
        wrong.set(0)
        await overview(site, lambda seen: not seen.hosts[0].connected, operator)
        async with wrong.python(*AGENT, tmp_path / "root"):
            assert (await overview(site, has_reported, operator)).hosts[0].identity == "valid"


async def test_a_fleet_ca_from_a_clock_that_was_ahead_works_after_the_correction(
    site: Loopback, tmp_path: Path
) -> None:
    site.directory = tmp_path / "other"
    clock, answer = Clock(tmp_path / "clock", 5 * YEAR), tmp_path / "answer"
    options = ("--address", "127.0.0.1", "--operator-csr", tmp_path / "request", "--operator-cert-out", answer)
    async with clock.python(*COORDINATOR, "--state-dir", site.directory / "state", "setup", *options) as process:
        assert await process.wait() == 0
    leaf, end, ca = answer.read_text().partition("-----END CERTIFICATE-----\n")
    clock.set(0)
    async with coordinator(site, clock):
        assert (await overview(site, bool, Identity(site.operator.key, leaf + end, ca))).hosts == ()


def validity(host: Host) -> list[tuple[float, float]]:
    """Return the start and the end of each of the agent's certificates that exists, in Unix times."""
    found = []
    for each in CERTIFICATES:
        with contextlib.suppress(FileNotFoundError):
            file = host.resolve(each.path or each.kubeconfig or Path()).read_bytes()
            loaded = identity.load_certificate((file if each.path else parse_kubeconfig(file)[1]).decode())
            found.append((loaded.not_valid_before_utc.timestamp(), loaded.not_valid_after_utc.timestamp()))
    return found


async def test_a_control_plane_host_alone_follows_each_step_of_its_clock(site: Loopback, tmp_path: Path) -> None:
    host, clock = Host(tmp_path / "root"), Clock(tmp_path / "clock", 2 * HOUR)
    ca = CertificateAuthority.from_key(identity.new_key(), "kubernetes")
    files.write(host.path(CA), ca.certificate)
    files.write(host.path(CA.with_suffix(".key")), ca.key)
    await site.start()
    spec = msgspec.structs.replace(site.coordinator.publisher.spec("w-1"), stage="etcd")
    await site.stop()
    files.write(host.path(paths.SPEC), document.encode(spec))

    def are_valid(ahead_s: int) -> bool:
        return [start <= time.time() + ahead_s < end for start, end in validity(host)] == [True] * len(CERTIFICATES)

    async with clock.python(*AGENT, host.root):
        await until(lambda: are_valid(2 * HOUR))
        for ahead_s in (0, 5 * YEAR, 0):
            assert not are_valid(ahead_s)
            clock.set(ahead_s)
            await until(lambda: are_valid(ahead_s))  # noqa: B023 - awaited within the iteration
