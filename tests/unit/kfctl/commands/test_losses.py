"""Every command that drains lists its losses, asks at most once, and sends the answer."""

import json
from pathlib import Path
from typing import Any

import pytest
from kfctl.api.client import Client
from kubefort.errors import KubefortError, Refused, Unavailable
from kubefort.model.operations.operation import Loss, Plan
from kubefort.model.reports.overview import HostOverview, Overview
from kubefort.model.settings.cluster import Cluster
from msgspec.structs import replace

from tests.support.kfctl.cli import Kfctl
from tests.support.kfctl.fake_coordinator import FakeCoordinator, operation

LOSS = Loss("emptydir", "pod ingress/traefik-1")
READY = Loss("downtime", "Deployment shop/web, on w1", "Deployment shop/web")
DEGRADED = Loss("downtime", "StatefulSet shop/db, on w1", "StatefulSet shop/db", degraded=True)
OTHERS = Loss("downtime", "and 3 more")
UPGRADES = (
    "upgrade apply v1.36.2",
    "upgrade apply v1.36.2 --multi-minor",
    "upgrade apply v1.36.2 --component kubelet",
    "upgrade rollback",
)
ONLY_FOR_LOSSES = (*UPGRADES, "apply -f cluster.yaml", "node drain w1")
COMMANDS = (*ONLY_FOR_LOSSES, "node reboot w1", "node remove w1")


def plans(fake: FakeCoordinator, *losses: Loss) -> None:
    fake.states = [operation("succeeded", kind="upgrade", losses=losses)]
    fake.plan = Plan((fake.states[0],))


@pytest.fixture(autouse=True)
def cluster(fake: FakeCoordinator, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    host = HostOverview("w1", "worker", "10.0.0.1", "node", 1, True, kubernetes_version="v1.35.6")
    fake.overview = Overview("9.9.9", 1000.0, Cluster("v1.35.6"), (host,), previous_version="v1.35.1")
    (tmp_path / "cluster.yaml").write_text("apiVersion: kubefort.dev/v1\nkind: Cluster\nkubernetesVersion: v1.36.2")
    monkeypatch.chdir(tmp_path)
    plans(fake, LOSS)


def drains(fake: FakeCoordinator) -> list[dict[str, Any]]:
    """Return the DrainSettings of each request that was not a dry run."""
    requests = fake.requests("StartOperation") + fake.requests("StartPlan")
    return [json.loads(request.arguments).get("drain", {}) for request in requests if not request.dry_run]


def confirmations(fake: FakeCoordinator) -> list[Any]:
    return [drain.get("confirmed", False) for drain in drains(fake)]


def downtime(fake: FakeCoordinator) -> tuple[list[str], bool]:
    """Return the workloads whose downtime the only request covers, and whether the answer was typed."""
    (drain,) = drains(fake)
    return drain.get("downtime", []), drain.get("answered", False)


@pytest.mark.parametrize("command", COMMANDS)
def test_one_question_follows_the_list(kfctl: Kfctl, fake: FakeCoordinator, command: str) -> None:
    refused = kfctl(*command.split(), input="")
    assert (refused.exit_code, confirmations(fake)) == (1, [])
    result = kfctl(*command.split(), input="y\n")
    listed, _ = result.stderr.split("[y/N]")
    assert (result.exit_code, LOSS.message in listed, confirmations(fake)) == (0, True, [True])


@pytest.mark.parametrize("command", COMMANDS)
def test_yes_confirms_also_what_is_deployed_later(kfctl: Kfctl, fake: FakeCoordinator, command: str) -> None:
    plans(fake)
    assert (kfctl(*command.split(), "--yes").exit_code, confirmations(fake)) == (0, [True])


@pytest.mark.parametrize("command", ONLY_FOR_LOSSES)
def test_nothing_to_lose_needs_no_answer(kfctl: Kfctl, fake: FakeCoordinator, command: str) -> None:
    plans(fake)
    assert (kfctl(*command.split(), input="").exit_code, confirmations(fake)) == (0, [False])


@pytest.mark.parametrize("command", COMMANDS)
def test_a_dry_run_shows_the_losses(kfctl: Kfctl, fake: FakeCoordinator, command: str) -> None:
    assert LOSS.message in kfctl(*command.split(), "--dry-run").stdout
    found = json.loads(kfctl(*command.split(), "--dry-run", "-o", "json").stdout)
    (loss,) = found.get("operations", [found])[0]["losses"]
    assert loss == {"kind": "emptydir", "message": LOSS.message, "workload": "", "degraded": False}
    assert confirmations(fake) == []


@pytest.mark.parametrize("command", UPGRADES)
def test_only_an_admin_confirms_the_losses_of_an_upgrade(kfctl: Kfctl, fake: FakeCoordinator, command: str) -> None:
    fake.overview = replace(fake.overview, redacted=True)
    assert (kfctl(*command.split(), "--yes").exit_code, confirmations(fake)) == (1, [])
    plans(fake)
    assert (kfctl(*command.split(), "--yes").exit_code, confirmations(fake)) == (0, [False])


@pytest.mark.parametrize("command", COMMANDS)
def test_a_typed_answer_covers_every_named_workload(kfctl: Kfctl, fake: FakeCoordinator, command: str) -> None:
    plans(fake, READY, DEGRADED, OTHERS)
    result = kfctl(*command.split(), input="y\n")
    listed, _ = result.stderr.split("[y/N]")
    assert READY.message in listed
    assert DEGRADED.message in listed
    assert downtime(fake) == ([READY.workload, DEGRADED.workload], True)


@pytest.mark.parametrize("command", COMMANDS)
def test_yes_prints_the_plan_and_covers_only_ready_workloads(kfctl: Kfctl, fake: FakeCoordinator, command: str) -> None:
    plans(fake, LOSS, READY, DEGRADED, OTHERS)
    result = kfctl(*command.split(), "--yes")
    assert result.exit_code == 0
    assert "[y/N]" not in result.stderr
    for loss in (LOSS, READY, DEGRADED):
        assert result.stderr.count(loss.message) == 1
    assert "--ignore-workloads shop/db." in result.stderr
    assert downtime(fake) == ([READY.workload], False)


@pytest.mark.parametrize("command", COMMANDS)
def test_yes_prints_the_warnings_of_the_plan(kfctl: Kfctl, fake: FakeCoordinator, command: str) -> None:
    fake.states = [operation("succeeded", kind="upgrade", warnings=("the drain of w1 will stop",))]
    fake.plan = Plan((fake.states[0],))
    result = kfctl(*command.split(), "--yes")
    assert "Warning: the drain of w1 will stop." in result.output


@pytest.mark.parametrize("error", [Refused("another operation is running"), Unavailable("no answer")])
@pytest.mark.parametrize("command", COMMANDS)
def test_yes_without_a_plan_covers_no_workload(
    kfctl: Kfctl, fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch, command: str, error: KubefortError
) -> None:
    def without_dry_runs(start: Any) -> Any:
        async def failing(client: Client, kind: str, arguments: Any, *, dry_run: bool = False) -> Any:
            if dry_run:
                raise error
            return await start(client, kind, arguments)

        return failing

    monkeypatch.setattr(Client, "start", without_dry_runs(Client.start))
    monkeypatch.setattr(Client, "start_plan", without_dry_runs(Client.start_plan))
    plans(fake, READY)
    assert kfctl(*command.split(), "--yes").exit_code == 0
    assert downtime(fake) == ([], False)


@pytest.mark.parametrize("command", UPGRADES)
def test_an_operator_confirms_downtime_but_no_loss_of_data(kfctl: Kfctl, fake: FakeCoordinator, command: str) -> None:
    fake.overview = replace(fake.overview, redacted=True)
    plans(fake, DEGRADED)
    assert kfctl(*command.split(), input="y\n").exit_code == 0
    assert downtime(fake) == ([DEGRADED.workload], True)
    assert confirmations(fake) == [False]


@pytest.mark.parametrize("command", ["node drain w1", "node remove w1"])
def test_a_drain_outside_a_rollout_ignores_workloads(kfctl: Kfctl, fake: FakeCoordinator, command: str) -> None:
    assert kfctl(*command.split(), "--yes", "--ignore-workloads", "shop/db,ci-*").exit_code == 0
    assert drains(fake)[0]["ignoredWorkloads"] == ["shop/db", "ci-*"]


def test_a_forced_removal_waits_for_no_plan(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    assert kfctl("node", "remove", "w1", "--force", "--no-drain", "--yes").exit_code == 0
    assert [request.dry_run for request in fake.requests("StartOperation")] == [False]


@pytest.mark.parametrize(("value", "seconds"), [("0", 0.0), ("0s", 0.0), ("2m", 120.0)])
def test_min_pod_uptime_may_be_zero(kfctl: Kfctl, fake: FakeCoordinator, value: str, seconds: float) -> None:
    assert kfctl("node", "reboot", "w1", "--yes", "--min-pod-uptime", value).exit_code == 0
    request = fake.requests("StartOperation")[-1]
    assert json.loads(request.arguments)["gate"]["minPodUptimeS"] == seconds
