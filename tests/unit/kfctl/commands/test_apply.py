"""kfctl apply and kfctl plan -f send the file to the coordinator and show its plan."""

import json
import os
from pathlib import Path

import pytest
from click.testing import Result
from kfctl.actions.upgrades import upgrade_target
from kfctl.api.client import Client
from kubefort.model import document
from kubefort.model.operations.operation import ApplyArguments, EtcdStep, Loss, Plan
from kubefort.model.reports.overview import Overview
from kubefort.model.settings.cluster import Cluster
from kubefort.system import paths

from tests.support.kfctl.cli import Kfctl
from tests.support.kfctl.fake_coordinator import FakeCoordinator, operation

CONTENT = b"apiVersion: kubefort.dev/v1\nkind: Cluster\n"


@pytest.fixture
def file(tmp_path: Path) -> str:
    (tmp_path / "cluster.yaml").write_bytes(CONTENT)
    return str(tmp_path / "cluster.yaml")


def test_plan_and_dry_run_show_the_same_plan(kfctl: Kfctl, fake: FakeCoordinator, file: str) -> None:
    fake.plan = Plan((operation(title="First"), operation("queued", title="Second")), ("a becomes b",), ("unused",))
    planned, rehearsed = kfctl("plan", "-f", file), kfctl("apply", "-f", file, "--dry-run")
    assert planned.stdout == rehearsed.stdout
    assert [line for line in planned.stdout.splitlines() if line[:1].strip()] == ["a becomes b", "First", "Second"]
    assert len(planned.stdout.split()) == 5, "the phases are behind a flag"
    assert "unused" in planned.stderr
    assert (planned.exit_code, rehearsed.exit_code) == (3, 0)
    assert [request.dry_run for request in fake.requests("StartPlan")] == [True, True]
    assert operation().phases[0].title in kfctl("plan", "-f", file, "--show-phases").stdout


def test_a_viewer_plans_without_reading_or_storing_files(kfctl: Kfctl, fake: FakeCoordinator, file: str) -> None:
    Path(file).write_bytes(CONTENT + b"files: [{path: /etc/a, source: not-in-this-checkout}]\n")
    fake.overview = Overview("0.1.0", 1.0, Cluster("v1.36.2"), redacted=True)
    fake.plan = Plan(differences=("a becomes b",), unchecked=("files./etc/a.source",))
    planned = kfctl("plan", "-f", file)
    assert (planned.exit_code, "files./etc/a.source" in planned.stdout) == (3, True)
    assert fake.requests("StoreFile") == fake.requests("StartPlan") == []
    assert kfctl("apply", "-f", file).exit_code == 1


def test_apply_starts_the_plan_once_and_follows_the_operation(kfctl: Kfctl, fake: FakeCoordinator, file: str) -> None:
    fake.plan, fake.states = Plan((operation(),)), [operation("succeeded")]
    done = kfctl("apply", "-f", file, "--max-unavailable=10%", "-o", "json")
    _, request = fake.requests("StartPlan")
    assert (done.exit_code, request.kind, request.dry_run) == (0, "apply", False)
    assert document.decode(request.arguments, ApplyArguments, "arguments") == ApplyArguments(
        file, CONTENT, max_unavailable="10%"
    )
    assert [request.id for request in fake.requests("WatchOperation")] == ["op-1"]
    assert json.loads(done.stdout.splitlines()[-1])["status"] == "applied"


def test_an_empty_plan_is_reported_as_unchanged(kfctl: Kfctl, fake: FakeCoordinator, file: str) -> None:
    assert kfctl("plan", "-f", file).exit_code == 0
    assert json.loads(kfctl("apply", "-f", file, "-o", "json").stdout)["status"] == "unchanged"
    assert fake.requests("WatchOperation") == []


def test_apply_prints_the_warnings_of_the_first_operation_once(kfctl: Kfctl, fake: FakeCoordinator, file: str) -> None:
    fake.states = [operation(status, warnings=("API downtime",)) for status in ("running", "succeeded")]
    fake.plan = Plan((fake.states[0],))
    assert kfctl("apply", "-f", file).stdout.count("API downtime") == 1


def test_resuming_a_queued_operation_prints_the_warnings_it_starts_with(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    fake.states = [operation(phases=()), operation("succeeded", warnings=("API downtime",))]
    assert kfctl("operation", "resume", "op-1").stdout.count("API downtime") == 1


def test_a_new_version_is_downloaded_after_the_file_was_checked_and_never_in_a_dry_run(
    kfctl: Kfctl, fake: FakeCoordinator, file: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    downloads = []

    def download(config: Path, target: upgrade_target.UpgradeTarget, *_: object) -> None:
        downloads.append((target.downloads, target.cluster.load_balancer, len(fake.requests("StartPlan"))))

    monkeypatch.setattr(upgrade_target, "download", download)
    monkeypatch.setattr(paths, "COORDINATOR", tmp_path)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    Path(file).write_bytes(CONTENT + b"kubernetesVersion: v1.36.9\nloadBalancer: nginx\n")
    fake.overview = Overview("0.1.0", 1.0, Cluster("v1.36.2"))
    fake.plan = Plan(differences=("kubernetesVersion: v1.36.2 -> v1.36.9",))
    assert (kfctl("plan", "-f", file).exit_code, downloads) == (3, [])

    fake.plan, fake.states = Plan((operation(title="Upgrade"),), fake.plan.differences), [operation("succeeded")]
    done = kfctl("apply", "-f", file, "--delete-emptydir-data")
    assert (done.exit_code, downloads) == (0, [(("v1.36.9",), "nginx", 2)])
    assert done.stdout.startswith("kubernetesVersion: v1.36.2 -> v1.36.9\n\nUpgrade")
    sent = [(each.dry_run, document.decode(each.arguments, ApplyArguments, "")) for each in fake.requests("StartPlan")]
    assert [(dry, bool(each.awaited_bundles)) for dry, each in sent] == [
        (True, True),
        (True, True),
        (True, False),
        (False, False),
    ]
    assert sent[-1][1].drain.delete_emptydir_data


def edit(kfctl: Kfctl, monkeypatch: pytest.MonkeyPatch, editor: str, *flags: str) -> Result:
    monkeypatch.setenv("KUBE_EDITOR", editor)
    return kfctl("config", "edit", *flags)


def test_edit_applies_the_edited_settings(kfctl: Kfctl, fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch) -> None:
    assert (edit(kfctl, monkeypatch, "true").exit_code, fake.requests("StartPlan")) == (0, [])
    result = edit(kfctl, monkeypatch, "sed -i '$a store: sqlite'", "--max-unavailable=2")
    _, request = fake.requests("StartPlan")
    sent = document.decode(request.arguments, ApplyArguments, "")
    assert (result.exit_code, request.dry_run, sent.max_unavailable) == (0, False, "2")
    assert sent.content.endswith(CONTENT + b"store: sqlite\n")
    assert not Path(sent.name).exists()


@pytest.mark.parametrize(("store", "changes_meanwhile"), [("mysql", False), ("sqlite", True)])
def test_an_edit_that_is_not_applied_is_kept(
    kfctl: Kfctl,
    fake: FakeCoordinator,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    store: str,
    changes_meanwhile: bool,
) -> None:
    async def cluster_file(_: Client) -> dict[str, str]:
        return {"apiVersion": "kubefort.dev/v1", "kind": "Cluster", "name": names.pop()}

    names = ["a", "b" if changes_meanwhile else "a"]
    monkeypatch.setattr(Client, "cluster_file", cluster_file)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    result = edit(kfctl, monkeypatch, f"sed -i '$a store: {store}'")
    (kept,) = tmp_path.glob("kfctl-edit-*/cluster.yaml")
    assert (result.exit_code, str(kept) in result.stderr, fake.requests("StartPlan")) == (1, True, [])
    assert store in kept.read_text()


def test_a_dry_run_keeps_the_edit(kfctl: Kfctl, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    result = edit(kfctl, monkeypatch, "sed -i '$a store: sqlite'", "--dry-run")
    (kept,) = tmp_path.glob("kfctl-edit-*/cluster.yaml")
    assert (result.exit_code, str(kept) in result.stderr, "store: sqlite" in kept.read_text()) == (0, True, True)


@pytest.mark.parametrize(
    ("answer", "flags", "started"),
    [("", (), []), ("n\n", (), []), ("y\n", (), [(("bgp",), False)]), ("", ("--yes",), [((), True)])],
)
def test_removals_are_listed_and_confirmed(
    kfctl: Kfctl, fake: FakeCoordinator, file: str, answer: str, flags: tuple[str, ...], started: list[object]
) -> None:
    Path(file).write_bytes(CONTENT + b"complete: true\n")
    fake.plan, fake.states = Plan((operation(),), removals=("bgp",), kept=("hosts w1",)), [operation("succeeded")]
    result = kfctl("apply", "-f", file, *flags, input=answer)
    sent = [document.decode(e.arguments, ApplyArguments, "") for e in fake.requests("StartPlan") if not e.dry_run]
    assert ([(each.confirmed, each.yes) for each in sent], result.exit_code) == (started, 0 if started else 1)
    assert [(result.stdout + result.stderr).count(each) for each in ("  bgp\n", "  hosts w1\n")] == [1, 1]


@pytest.mark.parametrize("answer", ["y", "n"])
def test_steps_of_etcd_are_confirmed(kfctl: Kfctl, fake: FakeCoordinator, file: str, answer: str) -> None:
    Path(file).write_bytes(CONTENT + b"kubernetesVersion: v1.36.2\n")
    step = EtcdStep("3.5.26", "3.6.13", "v1.36.2", "v1.36.2", reversible=False)
    fake.overview, fake.states = Overview("0.1.0", 1.0, Cluster("v1.35.6")), [operation("succeeded")]
    fake.plan = Plan((operation(),), etcd_steps=(step,))
    result = kfctl("apply", "-f", file, "-o", "json", input=answer)
    sent = [document.decode(e.arguments, ApplyArguments, "") for e in fake.requests("StartPlan") if not e.dry_run]
    assert [each.confirmed for each in sent] == [(str(step),)] * (answer == "y")
    assert str(step) in result.stderr


@pytest.mark.parametrize(
    ("answer", "flags", "started"), [("", (), []), ("y\n", (), [("the password",)]), ("", ("--yes",), [()])]
)
def test_losses_are_listed_and_confirmed_without_confirming_drains(
    kfctl: Kfctl, fake: FakeCoordinator, file: str, answer: str, flags: tuple[str, ...], started: list[object]
) -> None:
    fake.plan = Plan((operation(losses=(Loss("credentials", "the password"),)),))
    fake.states = [operation("succeeded")]
    result = kfctl("apply", "-f", file, *flags, input=answer)
    sent = [document.decode(e.arguments, ApplyArguments, "") for e in fake.requests("StartPlan") if not e.dry_run]
    assert ([each.confirmed for each in sent], result.exit_code) == (started, 0 if started else 1)
    assert all(each.drain.confirmed == each.yes for each in sent)
    assert (result.stdout + result.stderr).count("the password") == 1


def test_a_plan_without_changes_says_what_it_keeps(kfctl: Kfctl, fake: FakeCoordinator, file: str) -> None:
    fake.plan = Plan(kept=("hosts w1",))
    result = kfctl("plan", "-f", file)
    assert (result.exit_code, "hosts w1" in result.stdout) == (0, True)
    assert json.loads(kfctl("plan", "-f", file, "-o", "json").stdout)["kept"] == ["hosts w1"]
