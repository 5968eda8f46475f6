"""The current code opens the stored data of every released format; see tests/data/formats/README.md."""

import asyncio
import contextlib
import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from kfctl.api import credentials
from kubefort.config.loader import ClusterFile
from kubefort.migrations import chain, v2, v3
from kubefort.migrations.documents import edit
from kubefort.model.hosts.status import Facts
from kubefort.model.operations.operation import DrainSettings
from kubefort.model.operations.restore import RestoreRequest
from kubefort.model.releases.bundle import read_manifest
from kubefort.system import paths
from kubefort_agent import desired
from kubefort_agent.core.link.pace import StatusPace
from kubefort_agent.core.reconcile.converge import CLUSTER
from kubefort_agent.core.reconcile.ledger import Ledger
from kubefort_agent.core.reconcile.spec_file import SpecFile
from kubefort_agent.system import Host as AgentHost
from kubefort_agent.system.facts import HostFacts
from kubefort_coordinator import main
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import journal
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.store.sqlite import SqliteStore
from kubefort_coordinator.lifecycle.addons.records import ADDON_TABLE
from kubefort_coordinator.lifecycle.backups import backup_coverage, backup_file
from kubefort_coordinator.lifecycle.restore import prepare
from kubefort_coordinator.lifecycle.rollout import pods_gate
from kubefort_coordinator.lifecycle.rollout import records as rollout_records
from kubefort_coordinator.lifecycle.rollout.progress import Progress
from kubefort_coordinator.lifecycle.workloads.owners import PodOwner

from tests.explore.simulation import Simulation
from tests.support.formats import DIRECTORY, FORMATS, FrozenCluster, clock_of, revived

CLUSTERS = [FrozenCluster(format, store) for format in FORMATS for store in ("sqlite", "etcd")]
COMPARED = {
    "hosts": ("name", "role", "address", "labels", "taints", "stage", "identity", "kubernetesVersion", "upgradingTo"),
    "operators": ("name", "role", "keys", "createdBy"),
    "tokens": ("id", "role", "usesLeft", "expires"),
    "snapshots": ("name", "created", "kubernetesVersion", "size", "verified"),
    "operations": ("id", "kind", "title", "status", "created", "ended", "requestedBy"),
}

for_each_cluster = pytest.mark.parametrize("frozen", CLUSTERS, ids=str)
for_each_format = pytest.mark.parametrize("format", FORMATS)


def kfctl(simulation: Simulation, *arguments: str) -> Any:
    result = simulation.kfctl(*arguments)
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def assert_same(subject: str, rows: list[dict[str, Any]], frozen: FrozenCluster) -> None:
    """Compare kfctl's output with that of the build that wrote the state."""
    reported = frozen.reported[subject]
    assert reported
    keys = COMPARED[subject]
    assert [[row[key] for key in keys] for row in rows] == [[row[key] for key in keys] for row in reported]


def assert_contains(new: Any, old: Any) -> None:
    """Compare two documents, of which the new one may have further keys at any level."""
    if isinstance(new, msgspec.Struct):  # unlike its JSON, it has the defaults
        new = {field.encode_name: getattr(new, field.name) for field in msgspec.structs.fields(new)}
    if isinstance(old, dict):
        for key, value in old.items():
            assert_contains(new[key], value)
    elif isinstance(old, list):
        for new_item, old_item in zip(new, old, strict=True):
            assert_contains(new_item, old_item)
    else:
        assert new == old


def assert_records(coordinator: Coordinator, frozen: FrozenCluster) -> None:
    """Check what a start and a restore must both keep."""
    records = coordinator.records
    record = records.require_cluster()
    cluster = record.cluster
    assert (cluster.name, cluster.kubernetes_version, cluster.kubelet) == ("test", "v1.36.2", {"maxPods": 100})
    if frozen.format >= 3:
        assert (cluster.sysctls, cluster.kernel_modules) == ({"vm.max_map_count": "262144"}, ("nbd",))
        assert (cluster.patches.windows, cluster.patches.delay_hours) == (("Sun 02:00-05:00",), 48)
    assert [(addon.name, addon.wait) for addon in cluster.addons] == [("pod-network", False), ("greeting", True)]
    objects = {addon.name: [str(ref) for ref in addon.objects] for addon in ADDON_TABLE.all(records)}
    assert objects == {
        "pod-network": ["DaemonSet kube-system/test-network"],
        "greeting": ["ConfigMap default/greeting"],
    }
    assert all(coordinator.pki.stored_file(file) for addon in cluster.addons for file in addon.files)

    assert [host.name for host in records.hosts()] == [host["name"] for host in frozen.reported["hosts"]]
    assert records.require_host("w1").labels == {"example.com/rack": "a"}
    assert records.require_host("w2").pool_name == ("" if frozen.format == 1 else "batch")

    context = credentials.read(frozen.directory / "test-operator.json")
    (operator,) = (operator for operator in records.operators() if operator.name == "test-operator")
    assert (operator.role, operator.key_hashes) == ("operator", (context.identity.key_hash,))
    assert coordinator.pki.ca_cert_hash == frozen.reported["caCertHash"]
    assert record.key_versions == frozen.reported["keyVersions"] == {"service-account": 2}

    assert records.unreadable_operations() == {}
    history = [(operation.state.id, operation.state.status) for operation in records.operations()]
    assert history == [(operation["id"], operation["status"]) for operation in frozen.reported["operations"]]


def test_every_format_of_a_release_is_frozen() -> None:
    assert FORMATS in (list(range(1, chain.FORMAT)), list(range(1, chain.FORMAT + 1)))


@for_each_cluster
def test_a_coordinator_serves_the_state(frozen: FrozenCluster, tmp_path: Path) -> None:
    with revived(frozen, tmp_path) as simulation:
        coordinator = simulation.coordinator
        assert coordinator.store_kind == frozen.name
        assert_records(coordinator, frozen)
        for operation in coordinator.records.operations():
            journal.arguments_of(operation, simulation.server.runner.kind(operation.state.kind).arguments)

        simulation.loop.run_for(10.0)
        assert_same("hosts", kfctl(simulation, "nodes"), frozen)
        assert_same("operators", kfctl(simulation, "operator", "list"), frozen)
        assert_same("tokens", kfctl(simulation, "token", "list"), frozen)
        assert_same("snapshots", kfctl(simulation, "etcd", "snapshot", "list"), frozen)
        assert_same("operations", kfctl(simulation, "operation", "list"), frozen)
        events = [json.loads(line)["message"] for line in simulation.kfctl("events").stdout.splitlines()]
        assert events[: len(frozen.reported["events"])] == frozen.reported["events"]

        old_settings = frozen.reported["settings"]
        if manifests := old_settings.pop("podNetworkManifests", None):
            old_settings["addons"].insert(0, {"name": "pod-network", "manifests": manifests, "wait": False})
        assert_contains(msgspec.convert(kfctl(simulation, "config", "view"), ClusterFile), old_settings)

        last_backup = backup_coverage.last_backup(coordinator.directory, coordinator.records)
        assert last_backup is not None
        assert (last_backup.missing_keys, last_backup.changed) == ((), ())
        simulation.promises.check()


@for_each_cluster
@pytest.mark.parametrize("by_same_command", [False, True], ids=["resume", "same-command"])
def test_the_paused_upgrade_finishes(frozen: FrozenCluster, tmp_path: Path, *, by_same_command: bool) -> None:
    paused = frozen.reported["operations"][-1]
    assert (paused["kind"], paused["status"]) == ("upgrade", "paused")
    with revived(frozen, tmp_path) as simulation:
        simulation.settle()
        upgraded = {host: dict(host.running) for host in simulation.hosts if host.name != "w2"}
        old_events = len(simulation.coordinator.records.store.events())

        command = ("upgrade", "apply", "v1.36.2") if by_same_command else ("operation", "resume", paused["id"])
        simulation.kfctl(*command)
        simulation.settle()

        last = simulation.operations[-1]
        assert (last.id, last.status, last.error) == (paused["id"], "succeeded", "")
        assert {host.kubelet(0.0).version for host in simulation.hosts} == {"v1.36.2"}
        for host, processes in upgraded.items():
            assert all(host.running[name] is process for name, process in processes.items()), host.name
        new_events = [json.loads(body) for _, body in simulation.coordinator.records.store.events()[old_events:]]
        assert [event["host"] for event in new_events if event["reason"] == "Cordoned"] == ["w2"]
        simulation.promises.check()

        # An export describes the cluster. That of format 1 needs an upgrade step first, so the test takes a new one.
        export = tmp_path / "cluster.yaml"
        text = (frozen.directory / export.name).read_text()
        export.write_text(text if frozen.format > 1 else json.dumps(kfctl(simulation, "config", "view")))
        result = simulation.kfctl("plan", "-f", str(export))
        assert result.exit_code == 0, result.output
        assert simulation.kubernetes is not None
        assert simulation.kubernetes.get("daemonsets", "test-network", "kube-system")
        assert simulation.kubernetes.get("configmaps", "greeting", "default")


class WithSplit(FrozenCluster):
    """As if the paused upgrade had planned w2 before w1, and had then postponed it. Its phases are the same."""

    def unpack(self, target: Path) -> None:
        super().unpack(target)
        with contextlib.closing(SqliteStore(target / f"cp1{paths.DATABASE}")) as store:
            for _, operation in edit(store, "operation", self.reported["operations"][-1]["id"]):
                operation["arguments"]["hosts"] = operation["hosts"] = ["cp1", "w2", "w1"]
                operation["arguments"]["splits"] = [
                    {"step": "Drain and upgrade w2 to v1.36.2", "first": [], "last": ["w2"]}
                ]


@pytest.mark.parametrize("format", [1, 2])  # later formats have no splits
def test_a_paused_upgrade_with_a_split_changes_only_the_remaining_host(format: int, tmp_path: Path) -> None:
    with revived(WithSplit(format, "sqlite"), tmp_path) as simulation:
        simulation.settle()
        paused = simulation.operations[-1]
        records = simulation.coordinator.records
        expected = Progress(done=(("cp1",),), active=("w1",), put_off=("w2",), postponed=("w2",))
        assert rollout_records.load_progress(records, paused.id, "") == expected
        assert "dns" in rollout_records.of(records, paused.id).passed_steps["w1"]
        assert pods_gate.BATCH_BASELINES.get(records, "upgrade").pod_counts
        old_events = len(records.store.events())

        simulation.kfctl("operation", "resume", paused.id)
        simulation.settle()

        ended = simulation.operations[-1]
        assert (ended.id, ended.status, ended.error) == (paused.id, "succeeded", "")
        assert [phase.host for phase in ended.phases if phase.name == "upgrade-nodes"] == ["cp1", "w1", "w2"]
        new_events = [json.loads(body) for _, body in records.store.events()[old_events:]]
        assert [event["host"] for event in new_events if event["reason"] == "Cordoned"] == ["w2"]
        if format > 1:  # format 1 had fewer phases, so its upgrade checks each host again
            finished = [phase for phase in paused.phases if phase.host in ("cp1", "w1")]
            assert [phase for phase in ended.phases if phase.host in ("cp1", "w1")] == finished
        assert {host.kubelet(0.0).version for host in simulation.hosts} == {"v1.36.2"}
        simulation.promises.check()


def test_each_rollout_of_a_rotation_of_format_2_keeps_its_batches(tmp_path: Path) -> None:
    def rollout(*batches: list[str], status: str) -> list[dict[str, Any]]:
        phases: list[dict[str, Any]] = [{"name": "record-health"}]
        for batch in batches:
            phases += [{"name": "gate", "batch": batch}, {"name": "apply-key-step", "batch": batch}]
        del phases[1]  # the first batch has no gate
        return [phase | {"title": "", "status": status} for phase in [*phases, {"name": "gate"}]]

    batches = (["a"], ["b"], ["c", "d"])
    phases = rollout(*batches, status="done") + rollout(*batches, status="pending")
    state = {"id": "rotate-1", "kind": "rotate", "title": "", "status": "paused", "phases": phases}
    arguments = {"splits": [{"step": "", "first": [], "failed": True}]}
    operation = {"state": state, "arguments": arguments, "gaveWay": True, "paced": True, "soakedS": 60.0}
    with contextlib.closing(SqliteStore(tmp_path / "store.db")) as store:
        store.put("operation", "rotate-1", json.dumps(operation).encode())
        store.put("phase", "rotate-1/10", json.dumps(phases[10] | {"status": "failed"}).encode())
        for name in "abcd":
            store.put("host", name, b'{"role": "worker"}')
        v3.migrate_store(store)
        records = Records(store)

        assert records.require_operation("rotate-1").overtaken
        rollout_record = rollout_records.of(records, "rotate-1")
        assert (rollout_record.starts_with_one_host, rollout_record.soaked_s) == (False, 60.0)
        assert [rollout_records.load_progress(records, "rotate-1", stage) for stage in ("accept", "use", "drop")] == [
            None,
            Progress(done=(("a",), ("b",)), active=("c", "d")),
            Progress(done=(("a",),), active=("b",), next_size=2),
        ]


@for_each_format
def test_the_running_self_upgrade_finishes(format: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kubefort.__version__", "99.0.0")  # the version that it installs
    with revived(FrozenCluster(format, "self-upgrade"), tmp_path) as simulation:
        running = simulation.operations[-1]
        assert (running.kind, running.status) == ("self-upgrade", "running")
        done = [phase for phase in running.phases if phase.status == "done"]
        assert "add-packages" in [phase.name for phase in done]

        simulation.settle()

        (ended,) = (operation for operation in simulation.operations if operation.id == running.id)
        assert (ended.status, ended.error) == ("succeeded", "")
        assert list(ended.phases[: len(done)]) == done
        assert {simulation.coordinator.sessions.version_of(host.name) for host in simulation.hosts} == {"99.0.0"}
        assert simulation.coordinator.store_kind == "etcd"
        simulation.promises.check()


@pytest.fixture
def at_its_time(frozen: FrozenCluster) -> Iterator[None]:
    with clock_of(frozen):
        yield


@for_each_cluster
@pytest.mark.usefixtures("at_its_time")
def test_the_backup_restores_the_coordinator(frozen: FrozenCluster, tmp_path: Path) -> None:
    trusted = [frozen.reported["caCertHash"]]
    main.restore_backup(tmp_path, frozen.directory / "backup.tar", frozen.backup_secret, "192.0.2.9", trusted)

    with contextlib.closing(Coordinator(tmp_path)) as coordinator:
        assert_records(coordinator, frozen)
        assert coordinator.records.settings().address == "192.0.2.9"


@for_each_format
def test_the_backup_restores_the_cluster(format: int, tmp_path: Path) -> None:
    frozen = FrozenCluster(format, "etcd")
    trusted = (frozen.reported["caCertHash"],)
    source = str(frozen.directory / "backup.tar")
    frozen.unpack(tmp_path / "lost")
    bundles = (tmp_path / f"lost/cp1{paths.COORDINATOR}/bundles").glob("v*")
    facts = Facts("new", "machine-9", "192.0.2.9", ("192.0.2.9",))
    request = RestoreRequest(
        source, facts, networks=("192.0.2.0/24",), bundles=tuple(map(str, bundles)), ca_cert_hashes=trusted
    )

    with clock_of(frozen):
        unpacking = prepare.describe_backup(
            tmp_path / "described", prepare.BackupSource(source), frozen.backup_secret, trusted
        )
        described = asyncio.run(unpacking)
        plan = main.prepare_restore(tmp_path / "restored", frozen.backup_secret, request)

    assert (described.address, described.replicated, described.unverified) == ("192.0.2.1", True, "")
    assert (plan.lost, plan.workers) == (("192.0.2.1", "192.0.2.2", "192.0.2.3"), ("w1", "w2"))
    assert (plan.missing_bundles, plan.operation.partition("-")[0]) == ((), "restore")


@for_each_cluster
@pytest.mark.usefixtures("at_its_time")
def test_the_files_open_without_a_leader(frozen: FrozenCluster, tmp_path: Path) -> None:
    frozen.unpack(tmp_path)
    directory = tmp_path / f"cp1{paths.COORDINATOR}"

    assert main.describe_state(directory).snapshots == tuple(row["name"] for row in frozen.reported["snapshots"])
    if frozen.name == "etcd":
        assert "test" in [snapshot.name for snapshot in main.list_snapshots(directory)]
    key = (directory / "pki/snapshots.key").read_text()
    backup_file.decrypt_snapshot(directory / "snapshots/test.tar", tmp_path / "snapshot.db", key)
    assert (tmp_path / "snapshot.db").read_bytes().startswith(b"etcd ")
    manifest = read_manifest(directory / "bundles/v1.36.2")
    assert (manifest.kubernetes_version, manifest.etcd_version) == ("v1.36.2", "3.6.13")
    assert len(manifest.artifacts) == (15 if frozen.format < 3 else 16)  # with the enforcer of network policies
    assert credentials.read(tmp_path / f"cp1{paths.OPERATOR_CONFIG}").identity.common_name == "admin"


@for_each_format
@pytest.mark.parametrize("name", ["cp2", "w2"])
def test_the_agent_reads_its_files(format: int, name: str, tmp_path: Path) -> None:
    host = AgentHost(tmp_path)
    shutil.copytree(DIRECTORY / str(format) / "agent" / name, host.path(paths.STATE))

    specs = SpecFile(host.path(paths.SPEC))
    assert specs.spec is not None
    assert (specs.spec.node.name, specs.spec.cluster.name) == (name, "test")
    assert specs.was_reached(specs.spec)
    assert StatusPace(host.path(paths.PACE)).ping_s == 10.0
    assert len(host.route_file.routes) == (5 if name == "cp2" else 0)

    # The agent undoes each recorded resource that it no longer wants, so a renamed key would remove something.
    recorded = {entry.key for entry in Ledger(host.path(paths.LEDGER), desired.DESIRED.undo_steps).newest_first()}
    wanted = {resource.key for resource in desired.resources(specs.spec, HostFacts(containerd_version="1.7.24"))}
    assert recorded - wanted == {CLUSTER}


def documents(store: SqliteStore) -> list[list[tuple[str, bytes]]]:
    return [store.items(kind) for kind in ("cluster", "operation", "feature", "host", "spec", "shared-spec")]


@pytest.mark.parametrize("name", ["sqlite", "self-upgrade"])
def test_the_migration_to_format_2_leaves_format_2_as_it_is(name: str, tmp_path: Path) -> None:
    FrozenCluster(2, name).unpack(tmp_path)
    with contextlib.closing(SqliteStore(tmp_path / f"cp1{paths.DATABASE}")) as store:
        before = documents(store)
        v2.migrate_store(store)
        assert documents(store) == before


def migrated_operation(tmp_path: Path, operation: dict[str, Any], pod_network: str = "routed") -> Any:
    with contextlib.closing(SqliteStore(tmp_path / "store.db")) as store:
        store.put("cluster", "cluster", json.dumps({"cluster": {"podNetwork": pod_network}}).encode())
        store.put("operation", "test-1", json.dumps(operation).encode())
        v2.migrate_store(store)
        return json.loads(store.get("operation", "test-1") or b"")


@pytest.mark.parametrize(
    ("is_allowed", "crowded", "is_covered"),
    [(True, ["shop/db"], True), (True, ["shop/web"], False), (True, None, False), (False, ["shop/db"], False)],
)
def test_a_consent_of_format_1_covers_the_same_workloads(
    tmp_path: Path, *, is_allowed: bool, crowded: list[str] | None, is_covered: bool
) -> None:
    old = {"arguments": {"drain": {"confirmed": True, "allowDowntime": is_allowed}}, "crowded": crowded}
    drain = msgspec.convert(migrated_operation(tmp_path, old)["arguments"]["drain"], DrainSettings)
    assert (str(PodOwner("shop", "apps/v1", "StatefulSet", "db")) in drain.downtime) == is_covered
    assert (drain.confirmed, drain.answered) == (True, False)


def test_a_negative_duration_of_format_1_becomes_zero(tmp_path: Path) -> None:
    old = {"arguments": {"drain": {"timeoutS": -1.0}, "gate": {"soakS": -5.0, "timeoutS": 60.0}}}
    new = {"arguments": {"drain": {"timeoutS": 0.0}, "gate": {"soakS": 0.0, "timeoutS": 60.0}}}
    assert migrated_operation(tmp_path, old) == new


def test_manifests_that_format_1_ignored_become_no_addon(tmp_path: Path) -> None:
    old = {"arguments": {"podNetworkManifests": ["network.yaml"]}}
    assert migrated_operation(tmp_path, old, pod_network="external") == {"arguments": {}}
