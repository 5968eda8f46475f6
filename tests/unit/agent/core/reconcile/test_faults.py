"""Reconcile passes when something cannot be removed, renewed, read or written."""

from dataclasses import dataclass
from pathlib import Path

import pytest
from kubefort.errors import InvalidInput, Refused, Unavailable
from kubefort.model.hosts.spec import Artifact, NodeSpec, VipKeyReference
from kubefort.model.hosts.status import Condition
from kubefort.model.settings.cluster import Cluster
from kubefort.system import files
from kubefort.system.process import CommandFailed
from kubefort_agent.core.reconcile.ledger import Ledger
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.core.reconcile.spec_file import SpecFile
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.file import File
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.core.resources.undo_files import RestoreFile
from kubefort_agent.system import Host
from kubefort_agent.system.facts import HostFacts

from tests.support.agent.reconciler import SPEC, Broken, Eager, Life, Wanted, file, stage


class Stuck(File):
    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (RestoreFile("/proc/x/y", b""),)


async def test_failed_removal_does_not_block_repairs(host: Host) -> None:
    life = Life(host, Wanted(file("a"), Stuck(Path("/etc/b"), b"")))
    assert await life.cycle(SPEC)
    host.path("/proc/x").write_text("a file in place of a directory")
    life.wanted.list = (file("a"), file("c"))
    assert not await life.cycle(stage(generation=2))
    assert host.path("/etc/c").exists()
    (why,) = (each.message for each in life.report.status().pending)
    assert why.startswith("cannot remove")


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"artifacts": (Artifact("binary", "../sh", "0" * 64, 1),)}, "artifact '../sh'"),
        ({"artifacts": (Artifact("binary", "kubelet", "../../etc/shadow", 1),)}, "SHA-256"),
        ({"cluster": Cluster("../v1")}, "version '../v1'"),
        ({"vip_keys": (VipKeyReference(1, "../../etc/shadow"),)}, "secret '../../etc/shadow'"),
    ],
)
def test_spec_with_path_traversal_is_refused(tmp_path: Path, changes: dict[str, object], why: str) -> None:
    specs = SpecFile(tmp_path / "spec.json")
    with pytest.raises(Refused, match=why):
        specs.accept(stage(**changes), "n1")
    assert not (tmp_path / "spec.json").exists()


@dataclass(frozen=True)
class Renewal(Eager):
    """Fails while the coordinator is unreachable."""

    async def diff(self, host: Host) -> tuple[str, ...]:
        return ("renewal: is due",) if host.path("/etc/away").exists() else ()

    async def apply(self, host: Host) -> None:
        raise Unavailable("the coordinator is not reached")


async def test_failed_renewal_does_not_block_repairs(host: Host) -> None:
    life = Life(host, Wanted(Renewal(Path("/etc/renewal"), b""), file("route")))
    assert await life.cycle(SPEC)
    host.path("/etc/away").touch()
    host.path("/etc/route").unlink()
    life.start()  # a power failure: the host was in sync before the restart
    assert not await life.cycle()
    assert host.path("/etc/route").exists()
    assert life.report.status().pending[0].message == "file /etc/renewal: the coordinator is not reached"
    host.path("/etc/route").unlink()
    assert not await life.cycle(stage(generation=2))
    assert not host.path("/etc/route").exists(), "a spec that was never reached is brought about in order"
    await life.cycle(stage(generation=3, stage="absent"))
    assert not host.path("/var/lib/kubefort/reached").exists()


def test_unreadable_ledger_is_reported_with_a_hint(tmp_path: Path) -> None:
    (tmp_path / "owned.json").write_text('[{"key": "x", "undo": [{"type": "Novelty"}]}]')
    with pytest.raises(InvalidInput, match=r"owned\.json.*\n.*install .*version"):
        Ledger(tmp_path / "owned.json")


@dataclass(frozen=True)
class FullDisk(Broken):
    async def apply(self, host: Host) -> None:
        raise OSError(28, "No space left on device", "/var/lib/kubelet/x")


async def test_full_disk_is_reported_with_a_command(host: Host) -> None:
    life = Life(host, Wanted(FullDisk()))
    assert not await life.cycle(SPEC)
    assert "No space left on device" in life.report.status().pending[0].message
    assert "`df -h /var/lib/kubelet`" in life.report.status().pending[0].message


async def test_error_without_a_message_is_put_into_words(host: Host) -> None:
    """The example is a bare TimeoutError, which is an OSError."""
    life = Life(host, Wanted(file("a")))

    def late(spec: NodeSpec, facts: HostFacts) -> tuple[Resource, ...]:
        raise TimeoutError

    life.wanted.resources = late  # type: ignore[method-assign]
    assert not await life.cycle(SPEC)
    assert [each.message for each in life.report.status().pending] == ["timed out"]


async def test_nothing_is_applied_while_the_ledger_cannot_be_written(host: Host) -> None:
    """A directory at the ledger's path simulates a full disk. The second pass must not assume the entry exists."""
    life = Life(host, Wanted(file("a")))
    in_the_way = host.path("/var/lib/kubefort/owned.json")
    in_the_way.mkdir()
    assert not await life.cycle(SPEC)
    assert not await life.cycle()
    assert not host.path("/etc/a").exists()
    in_the_way.rmdir()
    assert await life.cycle()
    assert "file /etc/a" in Ledger(in_the_way)


def test_unhealthy_condition_keeps_its_start_time(monkeypatch: pytest.MonkeyPatch) -> None:
    report, clock = StatusReporter("n1"), iter((100.0, 200.0, 300.0))
    monkeypatch.setattr("kubefort_agent.core.reconcile.report.time.time", lambda: next(clock))
    seen = []
    for ok, message in ((False, "hangs"), (False, "does not run"), (True, ""), (False, "hangs")):
        report.conditions((Condition("etcd", ok, message),))
        seen.append(report.last_conditions[0].since)
    assert seen == [100.0, 100.0, 0.0, 200.0]


@pytest.mark.parametrize(
    ("load", "code", "generation", "converged"),
    [(9000, None, 1, True), (0, None, 1, False), (9000, 1, 1, False), (9000, None, 2, False)],
)
async def test_only_a_timeout_on_a_busy_host_that_was_in_sync_leaves_it_converged(
    host: Host, monkeypatch: pytest.MonkeyPatch, load: int, code: int | None, generation: int, converged: bool
) -> None:
    async def diff(*_: object) -> tuple[str, ...]:
        raise CommandFailed(("systemctl", "show"), code, "", "")

    life = Life(host, Wanted(file("a")))
    assert await life.cycle(SPEC)
    files.write(host.path("/proc/loadavg"), f"{load} 0 0 1/900 42")
    monkeypatch.setattr(Eager, "diff", diff)
    assert not await life.cycle(stage(generation=2) if generation == 2 else None)
    assert (life.report.status().converged, life.report.status().busy) == (converged, bool(load))
