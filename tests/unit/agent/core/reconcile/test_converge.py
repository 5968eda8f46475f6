import time
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

import pytest
from kubefort.errors import Refused, Unavailable
from kubefort.model.hosts import reasons
from kubefort.model.hosts.spec import Artifact
from kubefort.model.hosts.status import Check, Pending
from kubefort.model.network.vip import VipReply, VipRequest
from kubefort_agent.core.reconcile.converge import Outcome
from kubefort_agent.core.reconcile.ledger import Ledger
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.core.reconcile.spec_file import SpecFile
from kubefort_agent.core.resources import cleanup
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.file import File
from kubefort_agent.core.resources.image import Image
from kubefort_agent.core.resources.package_version import PackageVersion
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.features.service_addresses import withdrawal
from kubefort_agent.features.virtual_ip import handover
from kubefort_agent.system import Host

from tests.support.agent.binaries import Failure, FakeBinaries
from tests.support.agent.reconciler import SPEC, Broken, Eager, Life, Wanted, file, stage


def pending_reasons(report: StatusReporter) -> list[tuple[str, str]]:
    return [(each.resource, each.reason) for each in report.status().pending]


async def test_spec_is_applied_and_a_second_pass_changes_nothing(host: Host) -> None:
    life = Life(host, Wanted(file("a"), file("b")))
    assert await life.cycle(SPEC)
    assert life.report.status().converged
    assert life.report.status().observed_generation == 1
    assert life.events() == ["ChangeApplied", "ChangeApplied"]
    assert [each.diff for each in life.report.events] == [(), ()]
    life.report.events.clear()
    assert await life.cycle()
    assert life.events() == []


async def test_drift_is_repaired_and_reported_with_its_diff(host: Host) -> None:
    life = Life(host, Wanted(file("a")))
    await life.cycle(SPEC)
    host.path("/etc/a").write_text("theirs")
    life.report.events.clear()
    assert await life.cycle()
    assert host.path("/etc/a").read_text() == "ours"
    (event,) = life.report.events
    assert (event.reason, event.diff) == ("DriftRepaired", ("/etc/a: -theirs", "/etc/a: +ours"))


async def test_difference_found_at_start_is_not_a_planned_change(host: Host) -> None:
    life = Life(host, Wanted(file("a")))
    await life.cycle(SPEC)
    host.path("/etc/a").write_text("theirs")
    life.start()
    assert await life.cycle()
    (event,) = life.report.events
    assert (event.reason, event.diff) == ("RestoredAtStart", ("/etc/a: -theirs", "/etc/a: +ours"))


async def test_renewal_of_an_expiring_resource_is_not_drift(host: Host) -> None:
    due: list[str] = []

    class Expiring(Eager):
        expires = True

        async def diff(self, host: Host) -> tuple[str, ...]:
            return (due.pop(),) if due else await super().diff(host)

    life = Life(host, Wanted(Expiring(Path("/etc/a"), b"ours")))
    await life.cycle(SPEC)
    due.append("expires soon")
    assert await life.cycle()
    host.path("/etc/a").unlink()
    assert await life.cycle()
    assert life.events() == ["ChangeApplied", "ChangeApplied", "DriftRepaired"]


@dataclass(frozen=True)
class Copy(Resource):
    """A copy of /etc/a that is checked once an hour."""

    check_interval_s: ClassVar[float] = 3600.0

    @property
    def key(self) -> str:
        return "copy"

    async def diff(self, host: Host) -> tuple[str, ...]:
        place = host.path("/etc/copy")
        same = place.exists() and place.read_bytes() == host.path("/etc/a").read_bytes()
        return () if same else ("/etc/copy: differs",)

    async def apply(self, host: Host) -> None:
        host.path("/etc/copy").write_bytes(host.path("/etc/a").read_bytes())

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return ()


async def test_dependent_resource_is_updated_at_once_and_is_not_drift(host: Host) -> None:
    life = Life(host, Wanted(file("a"), Copy()))
    await life.cycle(SPEC)
    life.report.events.clear()
    life.wanted.list = (File(Path("/etc/a"), b"newer"), Copy())
    assert await life.cycle(stage(generation=2))
    assert host.path("/etc/copy").read_text() == "newer"
    assert life.events() == ["ChangeApplied", "ChangeApplied"]


async def test_unwanted_resources_are_removed_and_existing_files_restored(host: Host) -> None:
    host.path("/etc/theirs").write_text("theirs")
    life = Life(host, Wanted(file("a"), file("theirs")))
    await life.cycle(SPEC)
    life.wanted.list = (file("b"),)
    await life.cycle(stage(generation=2))
    assert not host.path("/etc/a").exists()
    assert host.path("/etc/b").exists()
    assert host.path("/etc/theirs").read_text() == "theirs"


async def test_pass_stops_at_the_first_error(host: Host) -> None:
    life = Life(host, Wanted(file("a"), Broken(), file("b")))
    assert not await life.cycle(SPEC)
    assert host.path("/etc/a").exists()
    assert not host.path("/etc/b").exists()
    status = life.report.status()
    assert not status.converged
    assert status.pending == (
        Pending("broken", reasons.RECONCILE_FAILED, "broken: it cannot be repaired"),
        Pending("broken", reasons.OUT_OF_SYNC, "broken: is broken"),
    )
    assert await life.cycle() is False
    assert life.events().count("Failed") == 1


async def test_restarted_agent_applies_the_stored_spec_and_removes_old_resources(host: Host) -> None:
    life = Life(host, Wanted(file("a"), Broken()))
    await life.cycle(SPEC)
    life.wanted.list = (file("c"),)
    life.start()
    assert await life.cycle()
    assert host.path("/etc/c").exists()
    assert not host.path("/etc/a").exists()


async def test_undo_is_on_disk_before_anything_is_applied(host: Host) -> None:
    life = Life(host, Wanted(Broken(), file("a")))
    await life.cycle(SPEC)
    again = Ledger(host.path("/var/lib/kubefort/owned.json"))
    assert "broken" in again
    assert "file /etc/a" in again


async def test_enrolled_stage_repeats_preflight_until_it_passes_and_changes_nothing(host: Host) -> None:
    life = Life(host, Wanted(file("a")))
    life.checks = (Check("NumCPU", "error", "1 processor"),)
    assert await life.cycle(stage(stage="enrolled"))
    assert life.report.status().preflight == life.checks
    life.checks = ()
    await life.cycle()
    assert life.report.status().preflight == ()
    await life.cycle()
    assert life.checked == 2
    assert not host.path("/etc/a").exists()


async def test_a_paused_host_is_observed_and_not_changed(host: Host) -> None:
    life = Life(host, Wanted(file("a")))
    assert not await life.cycle(stage(paused_until=time.time() + 600))
    assert pending_reasons(life.report) == [("file /etc/a", reasons.OUT_OF_SYNC)]
    assert not host.path("/etc/a").exists()


async def test_pause_survives_an_agent_restart_and_expires(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    life = Life(host, Wanted(file("a")))
    await life.cycle(SPEC)
    host.path("/etc/a").unlink()
    await life.cycle(stage(generation=2, paused_until=time.time() + 600))
    life.start()
    assert not await life.cycle()
    assert not host.path("/etc/a").exists()
    assert "paused until" in life.report.summary()
    assert life.report.summary().endswith("differences: 1")
    later = time.time() + 601
    monkeypatch.setattr(time, "time", lambda: later)
    assert await life.cycle()
    assert host.path("/etc/a").exists()
    assert "paused" not in life.report.summary()


async def test_reset_removes_all_resources_and_allows_joining_again(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    host.path("/etc/theirs").write_text("theirs")
    life = Life(host, Wanted(file("a"), file("theirs"), File(Path("/var/lib/kubelet/config.yaml"), b"x")))
    await life.cycle(stage(generation=5))
    host.path("/var/lib/etcd").mkdir()
    assert await life.cycle(stage(generation=6, stage="absent"))
    assert host.path("/etc/theirs").read_text() == "theirs"
    for path in ("/etc/a", "/var/lib/etcd", "/var/lib/kubelet"):
        assert not host.path(path).exists(), path
    assert life.report.status().converged
    assert len(life.ledger) == 0
    assert await life.cycle(stage(generation=1, stage="enrolled"))


async def test_reset_keeps_the_etcd_data_of_another_cluster(host: Host) -> None:
    host.path("/var/lib/etcd/member").mkdir(parents=True)
    host.path("/var/lib/etcd/member/db").write_text("theirs")
    life = Life(host, Wanted(file("a")))
    await life.cycle(SPEC)
    await life.cycle(stage(generation=2, stage="absent"))
    assert host.path("/var/lib/etcd/member/db").read_text() == "theirs"


def test_outdated_spec_and_spec_for_another_host_are_refused(tmp_path: Path) -> None:
    specs = SpecFile(tmp_path / "spec.json")
    assert specs.accept(stage(generation=3), "n1")
    assert not specs.accept(stage(generation=3), "n1")
    with pytest.raises(Refused, match=r"generation 2.* 3"):
        specs.accept(stage(generation=2), "n1")
    with pytest.raises(Refused, match=r"n1.*n2"):
        specs.accept(stage(generation=4), "n2")
    assert SpecFile(tmp_path / "spec.json").generation == 3
    assert specs.accept(stage(generation=1), "n1", bare=True)


def test_spec_with_a_lower_term_is_refused_unless_the_host_is_bare(tmp_path: Path) -> None:
    SpecFile(tmp_path / "spec.json").accept(stage(generation=3, term=7), "n1")
    specs, superseded = SpecFile(tmp_path / "spec.json"), stage(generation=9, term=6)
    with pytest.raises(Refused):
        specs.accept(superseded, "n1")
    assert specs.spec == SpecFile(tmp_path / "spec.json").spec == stage(generation=3, term=7)
    assert specs.accept(stage(generation=4, term=8), "n1")
    assert specs.accept(superseded, "n1", bare=True)


async def test_images_are_removed_only_after_their_replacements_are_in_place(host: Host, tmp_path: Path) -> None:
    await host.containerd.images()
    new = File(Path("/etc/new"), b"")

    class Archive:
        async def artifact(self, artifact: Artifact) -> Path:
            (tmp_path / "archive").write_text(artifact.ref)
            return tmp_path / "archive"

    host.source = Archive()  # type: ignore[assignment]
    old = Image(Artifact("image", "etcd", "a", 1, "registry.k8s.io/etcd:1"))
    life = Life(host, Wanted(old))
    assert await life.cycle(SPEC)
    life.wanted.list = (new, Broken())
    await life.cycle(stage(generation=2))
    assert "registry.k8s.io/etcd:1" in await host.containerd.images()
    life.wanted.list = (new,)
    await life.cycle(stage(generation=3))
    assert "registry.k8s.io/etcd:1" not in await host.containerd.images()


async def test_replaced_resource_is_removed_just_before_its_replacement_is_applied(host: Host) -> None:
    seen: list[bool] = []

    @dataclass(frozen=True)
    class Successor(Eager):
        replaces: tuple[str, ...] = ("file /etc/old",)

        async def apply(self, host: Host) -> None:
            seen.append(host.path("/etc/old").exists())
            await super().apply(host)

    @dataclass(frozen=True)
    class Predecessor(Eager):
        async def apply(self, host: Host) -> None:
            seen.append(host.path("/etc/old").exists())
            await super().apply(host)

    life = Life(host, Wanted(file("old")))
    await life.cycle(SPEC)
    new = Successor(Path("/etc/new"), b"")
    life.wanted.list = (Broken(), new)
    await life.cycle(stage(generation=2))
    assert host.path("/etc/old").exists(), "an earlier resource has not been applied yet"
    life.wanted.list = (Predecessor(Path("/etc/before"), b""), new)
    assert await life.cycle(stage(generation=3))
    assert seen == [True, False]
    assert not host.path("/etc/old").exists()
    assert "file /etc/old" not in life.ledger


async def test_virtual_ip_moves_before_a_serving_component_restarts(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[tuple[str, bool]] = []

    async def ask(request: VipRequest, path: Path, timeout: float) -> VipReply:
        asked.append((request.command, host.path("/etc/a").exists()))
        raise Unavailable("not running")

    @dataclass(frozen=True)
    class Runner(File):
        key: str = "unit kube-apiserver.service"

    monkeypatch.setattr(handover, "ask", ask)
    life = Life(host, Wanted(file("other"), Runner(Path("/etc/a"), b"")))
    assert await life.cycle(SPEC)
    assert asked == [("move", False)]
    assert await life.cycle()
    assert len(asked) == 1


async def test_service_addresses_leave_before_bird_restarts(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    applied: list[bool] = []

    async def leave_services(path: Path, hold_s: float) -> bool:
        applied.append(host.path("/etc/a").exists())
        return False

    @dataclass(frozen=True)
    class Bird(File):
        key: str = "unit kubefort-bird.service"

    monkeypatch.setattr(withdrawal, "leave_services", leave_services)
    assert await Life(host, Wanted(file("other"), Bird(Path("/etc/a"), b""))).cycle(SPEC)
    assert applied == [False]


async def test_internal_error_is_reported_and_does_not_stop_the_loop(host: Host) -> None:
    life = Life(host, Wanted(file("a")))
    life.wanted.resources = lambda spec, facts: 1 / 0  # type: ignore[assignment,method-assign,return-value]
    assert not await life.cycle(SPEC)
    assert life.report.status().pending == (
        Pending("", reasons.RECONCILE_FAILED, "internal error (ZeroDivisionError): division by zero"),
    )


def test_unreadable_spec_is_ignored(tmp_path: Path) -> None:
    (tmp_path / "spec.json").write_text('{"generation": 7, "novelty": true}')
    specs = SpecFile(tmp_path / "spec.json")
    assert specs.spec is None
    assert specs.accept(SPEC, "n1")


async def test_slow_apply_is_reported_while_in_progress(host: Host) -> None:
    report = StatusReporter("n1", host.root)
    report.record_outcome(SPEC, Outcome(), None)
    async with report.in_progress("image etcd", soon=0):
        report.changed.clear()
        await report.changed.wait()
        assert (report.status().converged, pending_reasons(report)) == (False, [("image etcd", reasons.APPLYING)])
        assert report.summary().endswith("applying image etcd")
        report.changed.clear()
    assert report.changed.is_set()
    assert (report.status().converged, report.status().pending) == (True, ())


async def test_fast_apply_is_not_reported(host: Host) -> None:
    report = StatusReporter("n1", host.root)
    async with report.in_progress("file", soon=3600):
        assert not report.changed.is_set()
    assert not report.changed.is_set()


async def test_new_generation_is_observed_at_once_and_discards_old_results(host: Host) -> None:
    report = StatusReporter("n1", host.root)
    report.record_outcome(SPEC, Outcome(), (Check("NumCPU", "error", "1 processor"),))
    report.begin(stage(generation=2))
    status = report.status()
    assert (status.observed_generation, status.converged, status.preflight) == (2, False, None)
    assert pending_reasons(report) == [("", reasons.COMPARING)]
    async with report.in_progress("image etcd", soon=0):
        report.changed.clear()
        await report.changed.wait()
        assert pending_reasons(report) == [("image etcd", reasons.APPLYING)]
    report.record_outcome(stage(generation=2), Outcome(), None)
    report.begin(stage(generation=2))
    assert report.status().converged


async def test_unused_artifacts_are_pruned(host: Host) -> None:
    directory = host.path("/var/lib/kubefort/artifacts")
    directory.mkdir()
    for name in ("a", "a.part", "b", "b.part"):
        (directory / name).write_text("")
    cleanup.prune_artifacts(host, {"a"})
    assert sorted(file.name for file in directory.iterdir()) == ["a", "a.part"]


async def test_failed_package_install_is_reported_with_its_own_reason(host: Host, binaries: FakeBinaries) -> None:
    binaries.add("dpkg-query", "installed containerd 1.7")
    binaries.add("systemd-run", Failure(code=100))
    life = Life(host, Wanted(PackageVersion(("containerd",), "2.1", "debian")))
    assert not await life.cycle(SPEC)
    assert pending_reasons(life.report)[0] == ("package containerd", reasons.PACKAGE_INSTALL_FAILED)
