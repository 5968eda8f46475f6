"""`kfctl restore` and `kfctl coordinator take-over`, as root on a host."""

import json
import re
import shutil

import pytest
from kfctl.api import credentials
from kfctl.local.enrolment import EnrolledHost
from kubefort.errors import Refused, Unavailable
from kubefort.model.operations.etcd_operation import SnapshotArguments
from kubefort.model.operations.operation import Loss
from kubefort_coordinator.lifecycle.backups.records import LEFT_OUT, require_snapshot
from kubefort_coordinator.lifecycle.restore import etcd as etcd_restore
from kubefort_coordinator.lifecycle.restore.feature import Restore
from msgspec.structs import replace

from tests.explore.bundles import bundle
from tests.explore.process import HostProcess, has_state
from tests.explore.restores import KEY, admit_root, back_up, forge, lose_and_restore
from tests.explore.simulation import ADDRESS
from tests.explore.templates import OLD

LOST = "--lost=cp1,cp3"
ALL_LOST = f"{LOST},{ADDRESS}"


class Root:
    """Root on a machine. `replaced` has what the simulator's shell lacks, and `errors` the last standard error."""

    def __init__(self, cluster, host="coordinator"):
        async def nothing(*_):
            pass

        async def advertise_address(near):
            assert ADDRESS in near, "the default route may not reach the cluster"
            return cluster.host(host).address

        self.cluster, self.host, self.errors = cluster, host, ""
        self.replaced = {
            "kfctl.actions.recovery.backup.enrolled": lambda: None,
            "kfctl.local.coordinator_setup.open_ports": nothing,
            "kfctl.local.this_host.advertise_address": advertise_address,
            "kfctl.local.this_host.wait_for_port": nothing,
            "kubefort.system.paths.INCOMING": cluster.directory / "incoming",
        }

    def kfctl(self, *words, input=""):
        """Return the exit code and the standard output."""
        result = self.cluster.kfctl_on(self.host, *words, "--output=json", input=input, replaced=self.replaced)
        self.errors = result.stderr
        return result.exit_code, result.stdout

    def restore(self, *words, input="", config=None):
        """Return the exit code and the announced actions."""
        options = ("--kfctl-config", config) if config else ()
        code, output = self.kfctl(*options, "restore", *words, "--timeout=10m", input=input)
        lines = [json.loads(line) for line in output.splitlines() if line.startswith("{")]  # others echo the input
        return code, [line["action"] for line in lines if line["type"] == "plan"]


@pytest.fixture
def cluster(simulate):
    cluster = simulate(3, 2)
    assert cluster.run("etcd-snapshot", SnapshotArguments("good")).error == ""
    return cluster


@pytest.fixture
def root(cluster):
    return Root(cluster)


def lose_majority(cluster):
    cluster.power_off("cp1", "cp3")
    cluster.wait(30)


def lose_coordinator(cluster):
    """Lose the coordinator's machine, and return the arguments that restore its backup."""
    simulation = cluster.simulation
    cluster.wait()
    simulation.kill_coordinator(simulation.leader)
    simulation.leader.up = False
    cluster.wait()
    (cluster.directory / "key").write_text(KEY)
    return [f"--identity={cluster.directory / 'key'}"]


def restores(cluster):
    return [state.status for state in cluster.operations if state.kind == "etcd-restore"]


def restored_from(cluster):
    """Return the snapshot, or None for its own data, of each restore that cp2 was given."""
    return {spec.etcd.restore.snapshot for spec in cluster.host("cp2").specs if spec.etcd and spec.etcd.restore}


def test_a_dry_run_points_to_snapshots_for_deleted_objects_and_names_the_cost(cluster, root):
    def dry_run(*words):
        result = cluster.kfctl_on("coordinator", "restore", *words, "--dry-run", replaced=root.replaced)
        assert result.exit_code == 0, result.output
        return result.stdout

    advice = dry_run()
    assert "Nothing is lost" not in advice
    assert "`kfctl etcd snapshot list`" in advice
    assert "undoes every later change in all namespaces" in advice
    (flags,) = re.findall("`kfctl restore (.+)`", advice)
    assert "Restore etcd from the snapshot good" in dry_run(*flags.replace("NAME", "good").split())

    for snapshot in cluster.json("etcd snapshot list"):
        assert cluster.kfctl(f"etcd snapshot delete {snapshot['name']} --yes").exit_code == 0
    assert "`kfctl etcd snapshot add FILE NAME`" in dry_run()


def test_only_named_hosts_are_lost_and_the_survivor_is_preferred(cluster, root):
    assert root.restore("--yes") == (0, [])
    lose_majority(cluster)
    assert (root.restore("--yes"), "--lost cp1,cp3" in root.errors) == ((1, []), True)
    assert root.restore(LOST, "--dry-run") == (0, ["restore-etcd"])
    assert root.restore(LOST, input="n\n") == (1, ["restore-etcd"])
    assert cluster.operation().kind == "etcd-snapshot"
    assert root.restore(LOST, input="y\n") == (0, ["restore-etcd"])
    assert root.restore(LOST, "--yes") == (0, [])
    assert (restores(cluster), restored_from(cluster)) == (["succeeded"], {None})
    assert {host.name for host in cluster.coordinator.records.hosts() if LEFT_OUT.of(host)} == {"cp1", "cp3"}


def test_root_gets_a_new_key_if_its_own_is_from_the_backup(cluster, root):
    back_up(cluster)
    lose_and_restore(cluster, admits_root=False)
    before = cluster.admin_config.read_bytes()
    other = shutil.copy(cluster.admin_config, cluster.directory / "other.json")
    assert root.restore("--yes", config=other) == (1, []), "only the default file is replaced"
    assert root.restore("--dry-run") == (0, ["confirm"])
    assert not any(operator.local_key for operator in cluster.coordinator.records.operators())
    assert root.restore("--yes") == (0, ["confirm"]), root.errors
    assert other.read_bytes() == before != cluster.admin_config.read_bytes()


def test_the_operators_of_a_restored_cluster_are_confirmed_only_on_request(cluster, root):
    records = cluster.coordinator.records
    admit_root(cluster)
    cluster.coordinator.publisher.update_cluster(operators_unconfirmed=True)
    assert root.restore("--snapshot=good", "--discard-current-data", "--dry-run") == (0, ["restore-etcd"])
    assert root.restore(input="n\n") == (1, ["confirm"])
    assert records.are_operators_unconfirmed()
    assert root.restore(input="y\n") == (0, ["confirm"])
    assert not records.are_operators_unconfirmed()


def test_the_losses_of_a_preview_come_before_the_question(cluster, root):
    def with_loss(state, _):
        return replace(state, losses=(Loss("data", "the-loss"),))

    cluster.replace("kubefort_coordinator.core.api.control.with_live_warnings", with_loss)
    code, _ = root.restore("--snapshot=good", "--discard-current-data", input="n\n")
    assert (code, "the-loss" in root.errors) == (1, True), root.errors


def test_a_restore_of_a_snapshot_continues_after_a_failure(cluster, root, monkeypatch):
    async def fail(*_):
        raise Refused("disk full")

    lose_majority(cluster)
    with monkeypatch.context() as patched:
        patched.setattr(etcd_restore.RestoreEtcd, "run", fail)
        assert root.restore(LOST, "--snapshot=good", "--yes") == (1, ["restore-etcd"])
    coordinator = cluster.coordinator
    assert {*Restore().describe_hosts(coordinator, coordinator.records.hosts())} == {"cp1", "cp3"}, "they stay off"
    assert root.restore("--yes") == (0, ["resume"])
    assert Restore().describe_hosts(coordinator, coordinator.records.hosts()) == {}
    assert restores(cluster) == ["succeeded"]
    assert restored_from(cluster) == {require_snapshot(coordinator.records, "good").data}


def test_one_command_restores_the_coordinator_and_then_etcd(cluster):
    async def does_not_start(*_):
        raise Unavailable("the service does not start")

    root, worker = Root(cluster, "cp2"), cluster.host("w1")
    file = back_up(cluster)
    cluster.coordinator.publisher.update_host("w1", ignored_checks=("Mem",))
    lose_majority(cluster)
    words = [file, *lose_coordinator(cluster), f"--bundle={bundle(cluster.directory / 'bundle', OLD)}"]
    words += ["--yes", "--allow-unverified-backup"]

    assert (root.restore(*words), f"--lost cp1,cp3,{ADDRESS}" in root.errors) == ((1, []), True), root.errors
    assert not has_state(HostProcess(cluster.simulation, cluster.host("cp2")))
    root.replaced["kfctl.local.this_host.start_service"] = does_not_start
    assert root.restore(*words, ALL_LOST) == (4, ["coordinator"]), root.errors
    del root.replaced["kfctl.local.this_host.start_service"]
    assert root.restore(*words, ALL_LOST) == (0, ["start", "confirm", "restore-etcd"]), root.errors
    assert (restored_from(cluster), worker.spec.ignored_checks) == ({None}, ("Mem",))
    assert root.restore(*words, ALL_LOST) == (0, []), "the same command again discards nothing"
    assert root.restore(input="y\n") == (0, ["sync"])
    assert worker.spec.ignored_checks == ()


def test_a_surviving_host_verifies_the_backup_with_its_own_ca(cluster):
    def attempt(backup, *words):
        return root.restore(backup, *key, ALL_LOST, *words, input="n\n")

    root, own = Root(cluster, "cp2"), cluster.coordinator.pki.ca_cert_hash
    file, forged = back_up(cluster), cluster.directory / "forged"
    forge(file, forged)
    lose_majority(cluster)
    key = lose_coordinator(cluster)
    assert attempt(file) == (1, ["coordinator"])
    assert own in root.errors, "with nothing to check against, it says so and asks"
    assert attempt(forged, "--yes") == (1, [])
    assert attempt(forged, "--yes", f"--ca-cert-hash={own}", "--allow-unverified-backup") == (1, [])
    member = EnrolledHost(credentials.read(cluster.admin_config).identity, "", True)
    root.replaced["kfctl.actions.recovery.backup.enrolled"] = lambda: member
    assert attempt(forged, "--yes", "--allow-unverified-backup") == (1, [])
    assert (attempt(file), own in root.errors) == ((1, ["coordinator"]), False)
    assert not has_state(HostProcess(cluster.simulation, cluster.host("cp2")))


@pytest.fixture
def without_leader(simulate):
    """Return root on the last of three hosts that each had a coordinator."""
    cluster = simulate(3, 2, replicated=True)
    lose_majority(cluster)
    return Root(cluster, "cp2")


def test_take_over_needs_the_silent_hosts_and_consent_and_leaves_etcd_alone(without_leader):
    def take_over(*words, input=""):
        code, output = without_leader.kfctl("coordinator", "take-over", *words, input=input)
        return code, re.findall(r'"status": "([\w-]+)"', output)

    assert take_over("--without=cp1", "--yes") == (1, [])
    assert take_over("--without=cp1,cp3", "--dry-run") == (0, ["dry-run"])
    assert take_over("--without=cp1,cp3", input="n\n") == (1, [])
    assert take_over("--without=cp1,cp3", input="y\n") == (0, ["taken-over"])
    assert take_over("--yes") == (0, ["unchanged"])
    cluster = without_leader.cluster
    assert (cluster.simulation.leader.name, restores(cluster), restored_from(cluster)) == ("cp2", [], set())


def test_without_a_leader_this_host_takes_over_first(without_leader):
    root = without_leader
    assert root.restore("--yes") == (1, [])
    assert root.restore(LOST, input="n\n") == (1, ["take-over"])
    assert root.restore(LOST, "--yes") == (0, ["take-over", "restore-etcd"]), root.errors
    assert restored_from(root.cluster) == {None}
