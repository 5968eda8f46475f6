"""Drift that the kernel reports is repaired without waiting for the next periodic check."""

import asyncio
import contextlib
import shutil
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest
from kubefort_agent.core.reconcile import drift_watch, reconciler
from kubefort_agent.core.reconcile.drift_watch import DriftWatcher
from kubefort_agent.core.resources.unit import Unit
from kubefort_agent.system import Host
from kubefort_agent.system.inotify import FileWatch

from tests.support.agent.reconciler import SPEC, Eager, Life, Wanted, file, stage

HOUR = 3600.0


async def until(true: Callable[[], bool], seconds: float = 30.0) -> None:
    for _ in range(int(seconds / 0.01)):
        if true():
            return
        await asyncio.sleep(0.01)
    raise AssertionError("timed out waiting for the condition")


@pytest.fixture
async def changes(tmp_path: Path) -> AsyncIterator[list[str]]:
    """Yield the changes reported for two files and for everything in a directory."""
    for directory in ("etc", "run/tasks"):
        (tmp_path / directory).mkdir(parents=True)
    reported: list[str] = []
    watch = FileWatch(tmp_path, lambda path: reported.append(str(path)))
    watch.expect([Path("/etc/a"), Path("/etc/link"), Path("/run/tasks/*"), Path("/nowhere/b")])
    yield reported
    watch.close()


@pytest.mark.parametrize(
    ("change", "reported"),
    [
        (lambda root: (root / "etc/a").write_text("1"), "/etc/a"),
        (lambda root: (root / "etc/link").symlink_to("a"), "/etc/link"),
        (lambda root: (root / "run/tasks/0123").mkdir(), "/run/tasks/*"),
    ],
)
async def test_change_is_reported(
    tmp_path: Path, changes: list[str], change: Callable[[Path], object], reported: str
) -> None:
    (tmp_path / "etc/other").write_text("not watched")
    change(tmp_path)
    await until(lambda: bool(changes))
    assert set(changes) == {reported}


async def test_replacing_changing_and_deleting_a_file_are_each_reported(tmp_path: Path, changes: list[str]) -> None:
    new = tmp_path / "etc/.a.tmp"
    new.write_text("2")
    for change in (lambda: new.rename(tmp_path / "etc/a"), lambda: (tmp_path / "etc/a").chmod(0o640)):
        change()
        await until(lambda: changes == ["/etc/a"])
        changes.clear()
    (tmp_path / "etc/a").unlink()
    await until(lambda: changes == ["/etc/a"])


@pytest.fixture
async def life(host: Host, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Life]:
    """An idle host whose next periodic check is an hour away."""
    monkeypatch.setattr(reconciler, "TICK", HOUR)
    monkeypatch.setattr(drift_watch, "SETTLE", 0.05)
    monkeypatch.setattr(drift_watch, "APART", 0.05)
    host.path("/etc/pki").mkdir()
    life = Life(host, Wanted(file("a"), file("pki/b")))
    running = asyncio.ensure_future(life.reconciler.run())
    life.reconciler.accept(SPEC, "n1")
    await until(lambda: life.report.status().converged)
    life.report.events.clear()
    yield life
    running.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await running


async def test_modified_file_is_restored_at_once_with_the_time_of_the_change(host: Host, life: Life) -> None:
    for path, tamper in (("/etc/a", Path.unlink), ("/etc/pki/b", lambda place: place.write_text("theirs"))):
        tamper(host.path(path))
        await until(lambda: life.events() == ["DriftRepaired"])
        assert host.path(path).read_text() == "ours"
        assert f"file {path}: restored, changed at " in life.report.events.popleft().message


async def test_removed_directory_is_watched_again(host: Host, life: Life) -> None:
    for _ in range(2):
        shutil.rmtree(host.path("/etc/pki"))
        await until(lambda: life.events() == ["DriftRepaired"])
        life.report.events.clear()


async def test_an_edit_during_the_repair_of_a_file_is_repaired_too(
    host: Host, life: Life, monkeypatch: pytest.MonkeyPatch
) -> None:
    end = DriftWatcher.end

    def edit_and_end(watcher: DriftWatcher, applied: list[str], *, in_sync: bool) -> None:
        if applied:
            monkeypatch.setattr(DriftWatcher, "end", end)
            host.path("/etc/a").write_text("theirs")
        end(watcher, applied, in_sync=in_sync)

    monkeypatch.setattr(DriftWatcher, "end", edit_and_end)
    host.path("/etc/a").unlink()
    await until(lambda: life.events() == ["DriftRepaired"] * 2, seconds=10)
    assert host.path("/etc/a").read_text() == "ours"


async def test_an_edit_of_an_expiring_file_during_a_pass_is_no_renewal(host: Host, life: Life) -> None:
    class Expiring(Eager):
        expires = True

    class Meddling(Eager):
        async def apply(self, host: Host) -> None:
            await super().apply(host)
            host.path("/etc/a").chmod(0o666)

    life.wanted.list = (Expiring(Path("/etc/a"), b"ours"), Meddling(Path("/etc/pki/b"), b"ours"))
    life.reconciler.accept(stage(generation=2), "n1")
    await until(lambda: life.report.status().observed_generation == 2 and life.report.status().converged)
    host.path("/etc/pki/b").unlink()
    await until(lambda: len(life.events()) == 2)
    assert life.events() == ["DriftRepaired"] * 2


async def test_changes_made_by_a_pass_do_not_trigger_another(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(drift_watch, "SETTLE", 0.0)
    monkeypatch.setattr(drift_watch, "APART", 0.0)
    woken: list[None] = []
    watched = (file("a"), file("b"))
    found = DriftWatcher(host.root, lambda: woken.append(None))
    found.listen()
    try:
        found.begin(watched)
        host.path("/etc/a").write_text("ours")
        found.end([watched[0].key], in_sync=True)
        await asyncio.sleep(0)
        assert (woken, found.since) == ([], {})
        found.begin(watched)
        host.path("/etc/b").write_text("external change")  # after the pass checked it
        found.end([], in_sync=True)
        assert list(found.since) == [watched[1].key]
        await until(lambda: bool(woken))
    finally:
        found.close()


def test_units_are_watched() -> None:
    assert Path("/run/systemd/units/invocation:etcd.service") in Unit("etcd.service", "").watched
