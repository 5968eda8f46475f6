"""Test the real agent against the real coordinator, with the host's files in a temporary directory."""

import asyncio
import datetime
import shutil
from pathlib import Path

import pytest
from kubefort.model import document
from kubefort.pki import identity
from kubefort.system import files
from kubefort.system.retry import within
from kubefort_agent.agent import Agent
from kubefort_agent.core.link import identity as agent_identity
from kubefort_agent.core.link.identity import RENEW_BELOW, lifetime_remaining
from kubefort_agent.features.reboot.boot_event import BootWatcher
from kubefort_coordinator.lifecycle.hosts.host_health import not_converged
from kubefort_coordinator.lifecycle.reset.phases import DeleteHost

from tests.support.coordinator.agent import NOTHING, install, no_checks, started
from tests.support.coordinator.loopback import LONG, Loopback

BOOT_ID = "proc/sys/kernel/random/boot_id"


async def joined(loopback: Loopback, root: Path) -> Agent:
    """Return an agent that is enrolled as w-1 but not yet running."""
    await install(loopback, root, "w-1", "worker")
    return Agent(NOTHING, no_checks, root)


def replace_certificate(loopback: Loopback, place: Path, lifetime: datetime.timedelta) -> None:
    """Write a new certificate for w-1's key, valid from five minutes ago until `lifetime` from now."""
    who = loopback.hosts[0].identity
    assert who is not None
    request = identity.new_csr(who.key, "")
    files.write(place, loopback.coordinator.pki.fleet_ca.sign(request, "w-1", (identity.AGENTS,), lifetime=lifetime))


async def test_agent_of_reset_host_deletes_its_credentials_and_exits(loopback: Loopback, tmp_path: Path) -> None:
    root = tmp_path / "root"
    files.write(root / "usr/share/kubefort/agent.yaml", "# as installed\n")
    files.write(root / BOOT_ID, "first")
    agent, coordinator = await joined(loopback, root), loopback.coordinator
    running = asyncio.create_task(agent.run())
    await loopback.until(lambda: not_converged(coordinator, "w-1") is None)
    assert (root / "var/lib/kubefort/spec.json").exists()
    coordinator.publisher.update_host("w-1", stage="absent")
    await loopback.until(lambda: not_converged(coordinator, "w-1") is None)
    assert not running.done()
    await DeleteHost("w-1").run(coordinator)
    await asyncio.wait_for(running, LONG)
    remaining = sorted(str(path.relative_to(root)) for path in root.rglob("*") if path.is_file())
    assert remaining == ["etc/kubefort/agent.yaml", BOOT_ID, "usr/share/kubefort/agent.yaml"]
    assert (root / "etc/kubefort/agent.yaml").read_text() == "# as installed\n"


async def test_a_reboot_is_one_event(loopback: Loopback, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def rebooting() -> str:
        return "reboot"

    def boots() -> list[str]:
        return [event.message for _, event in loopback.coordinator.records.events() if event.reason == "Booted"]

    monkeypatch.setattr("kubefort.system.shutdown.under_way", rebooting)
    await install(loopback, tmp_path, "w-1", "worker")
    for boot_id, count in (("first", 0), ("second", 1), ("second", 1), ("third", 2)):
        files.write(tmp_path / BOOT_ID, boot_id)
        agent = Agent(NOTHING, no_checks, tmp_path)
        async with started(agent):
            while not agent.watchers[BootWatcher]._has_started:
                await asyncio.sleep(0.01)
            await loopback.until(lambda count=count: len(boots()) >= count)
    assert boots() == ["the host booted after a clean shutdown"] * 2


async def test_agent_renews_its_certificate_before_expiry(loopback: Loopback, tmp_path: Path) -> None:
    agent, coordinator = await joined(loopback, tmp_path), loopback.coordinator
    certificate = tmp_path / "var/lib/kubefort/identity/tls.crt"
    replace_certificate(loopback, certificate, datetime.timedelta(minutes=2))  # two of seven minutes remaining
    assert 0 < lifetime_remaining(certificate) < RENEW_BELOW
    running = asyncio.create_task(agent.run())
    await loopback.until(lambda: lifetime_remaining(certificate) > 0.99)
    await loopback.until(
        lambda: not_converged(coordinator, "w-1") is None and coordinator.sessions.connected_count == 1
    )
    assert coordinator.records.require_host("w-1").certificate_not_after > coordinator.clock() + 300 * 86400
    agent._stop.set()
    await asyncio.wait_for(running, LONG)


async def test_agent_with_expired_certificate_shows_command_and_accepts_a_new_one(
    loopback: Loopback, tmp_path: Path
) -> None:
    agent, coordinator = await joined(loopback, tmp_path), loopback.coordinator
    host, place = loopback.hosts[0], tmp_path / "var/lib/kubefort/identity"
    assert host.identity is not None
    replace_certificate(loopback, place / "tls.crt", datetime.timedelta(minutes=-1))
    files.write(tmp_path / "var/lib/kubefort/spec.json", document.encode(coordinator.publisher.spec("w-1")))
    agent = Agent(NOTHING, no_checks, tmp_path)
    running = asyncio.create_task(agent.run())
    assert "expired" in agent._status_line()
    assert "`kfctl node readmit " in agent._status_line()
    await host.enrol(await loopback.token("worker", host=host.name))
    host.identity.save(place)
    await loopback.until(lambda: not_converged(coordinator, "w-1") is None)
    assert "expired" not in agent._status_line()
    agent._stop.set()
    await asyncio.wait_for(running, LONG)


async def test_refused_agent_keeps_its_credentials_unless_host_was_reset(loopback: Loopback, tmp_path: Path) -> None:
    agent, coordinator = await joined(loopback, tmp_path), loopback.coordinator
    running = asyncio.create_task(agent.run())
    await loopback.until(lambda: not_converged(coordinator, "w-1") is None)
    decide, was_refused = agent._link._refused, asyncio.Event()

    def refused() -> None:
        decide()
        was_refused.set()

    agent._link._refused = refused
    coordinator.records.delete_host("w-1")
    await within(LONG, was_refused.wait())
    assert not agent._stop.is_set()
    agent._stop.set()
    await asyncio.wait_for(running, LONG)
    assert (tmp_path / "var/lib/kubefort/identity/tls.crt").exists()
    assert (tmp_path / "var/lib/kubefort/spec.json").exists()


async def expired_on_coordinator_host(loopback: Loopback, root: Path) -> Agent:
    """Return an agent whose certificate has expired, on a host that has a coordinator's keys."""
    await joined(loopback, root)
    replace_certificate(loopback, root / "var/lib/kubefort/identity/tls.crt", datetime.timedelta(days=-35))
    loopback.coordinator.publisher.update_host("w-1", certificate_not_after=loopback.coordinator.clock() - 35 * 86400)
    shutil.copytree(loopback.coordinator.directory / "pki", root / "var/lib/kubefort/coordinator/pki")
    return Agent(NOTHING, no_checks, root)


@pytest.mark.parametrize("clock_ahead_days", [0, 700])
async def test_agent_on_a_coordinator_host_replaces_its_expired_certificate(
    loopback: Loopback, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, clock_ahead_days: int
) -> None:
    # A certificate that was signed while the clock was ahead lasts that much longer once the clock is right.
    lifetime = agent_identity.STOPGAP_LIFETIME + datetime.timedelta(days=clock_ahead_days)
    monkeypatch.setattr(agent_identity, "STOPGAP_LIFETIME", lifetime)
    agent = await expired_on_coordinator_host(loopback, tmp_path / "root")
    coordinator = loopback.coordinator
    running = asyncio.create_task(agent.run())
    await loopback.until(lambda: coordinator.records.require_host("w-1").identity(coordinator.clock()) == "valid")
    await loopback.until(lambda: lifetime_remaining(tmp_path / "root/var/lib/kubefort/identity/tls.crt") > 0.99)
    agent._stop.set()
    await asyncio.wait_for(running, LONG)


async def test_revoked_agent_stays_out_with_a_certificate_that_it_signed(loopback: Loopback, tmp_path: Path) -> None:
    agent = await expired_on_coordinator_host(loopback, tmp_path / "root")
    loopback.coordinator.publisher.update_host("w-1", key_hashes=())
    refused = asyncio.Event()
    agent._link._refused = refused.set  # an expired certificate fails the handshake, so it is not even refused
    running = asyncio.create_task(agent.run())
    await asyncio.wait_for(refused.wait(), LONG)
    assert lifetime_remaining(tmp_path / "root/var/lib/kubefort/identity/tls.crt") > 0
    assert loopback.coordinator.sessions.connected_count == 0
    agent._stop.set()
    await asyncio.wait_for(running, LONG)
