"""BMCs from cluster.yaml, through `kfctl apply`, to a real emulator or a simulated BMC."""

import logging

import pytest
import structlog
from kubefort.errors import Refused
from kubefort.model import document
from kubefort.model.operations.operation import ResetArguments
from kubefort.model.settings.cluster import HostEntry
from kubefort.model.settings.host_files import secret_name
from kubefort.model.settings.power import Bmc, Fencing
from kubefort_coordinator.features.power import switch as power
from kubefort_coordinator.features.power.bmc.call import PowerError
from kubefort_coordinator.lifecycle.apply import view
from kubefort_coordinator.lifecycle.reset import operation as reset

from tests.explore import restores, subprocesses
from tests.explore.bmcs import Bmcs
from tests.explore.templates import bootstrap_arguments
from tests.support import planted
from tests.support.bmc import UUID, running_bmc
from tests.support.coordinator.plans import succeeds


@pytest.fixture
def emulator(tmp_path):
    with running_bmc(tmp_path / "bmc", "ipmi") as running:
        yield running


@pytest.fixture
def real_bmc(emulator, cluster):
    """The emulator, as the BMC of w1."""
    report_uuid(cluster, "w1", UUID)
    (cluster.directory / "password").write_text(f"{emulator.password}\n")
    return emulator


@pytest.fixture
def bmcs(cluster):
    (cluster.directory / "password").write_text("password\n")
    return Bmcs(cluster)


def report_uuid(cluster, name, uuid):
    """Have a host connect from a machine with this system UUID."""
    cluster.host(name).other_facts["product_uuid"] = uuid
    cluster.start_agent(name)


def entry(name, address, password="password", **settings):
    bmc = {"address": address, "username": "admin", "passwordFile": password, **settings}
    return {"name": name, "role": "control-plane" if name == "cp1" else "worker", "bmc": bmc if address else None}


def apply(cluster, *entries, **settings):
    """Apply a cluster.yaml, and return the operations that this has taken."""
    before = len(cluster.operations)
    result = cluster.apply({"hosts": entries, **settings})
    assert result.exit_code == 0, result.output
    return cluster.operations[before:]


def record(cluster, name="w1"):
    return cluster.coordinator.records.require_host(name)


def read(cluster):
    return cluster.do(power.read(cluster.coordinator, record(cluster)))


def switch_off(cluster, name="w1"):
    return cluster.do(power.switch(cluster.coordinator, record(cluster, name), on=False))


def assert_is_not_switched(cluster, name, bmc):
    with pytest.raises(PowerError) as refusal:
        switch_off(cluster, name)
    assert (refusal.value.failure, bmc.log) == ("identity", [])


def test_apply_adds_changes_and_removes_a_bmc_without_any_host(cluster, real_bmc):
    coordinator = cluster.coordinator
    cluster.stop_agent("w1")
    specs = [coordinator.publisher.spec(host.name) for host in cluster.hosts]
    (cluster.directory / "old").write_text("outdated\n")
    apply(cluster, entry("w1", real_bmc.address, "old"), fencing={"enabled": True})
    assert (read(cluster).failure, coordinator.records.require_cluster().cluster.fencing) == ("login", Fencing(True))

    apply(cluster, entry("w1", real_bmc.address))
    assert power.last_reading(coordinator, record(cluster)) is None
    assert read(cluster).host_state == "on"
    switch_off(cluster)
    assert (real_bmc.on, power.last_reading(coordinator, record(cluster))) == (False, None)
    assert len(coordinator.pki.stored_files()) == 1

    assert apply(cluster, {"name": "w1", "role": "worker"}) == apply(cluster, **view.of_cluster(coordinator)) == []
    apply(cluster, entry("w1", ""))
    assert (read(cluster).failure, coordinator.pki.stored_files()) == ("no-bmc", set())
    assert [coordinator.publisher.spec(host.name) for host in cluster.hosts] == specs


def test_hosts_can_swap_but_not_share_a_bmc(cluster, bmcs):
    first, second = bmcs["w1"].address, bmcs["cp1"].address
    apply(cluster, entry("w1", first), entry("cp1", second))
    shared = cluster.apply({"hosts": [entry("w2", f"{second}:623")]})
    assert (shared.exit_code != 0, "cp1" in shared.stderr, record(cluster, "w2").bmc) == (True, True, None)
    apply(cluster, entry("cp1", first), entry("w1", second))
    assert (record(cluster, "cp1").bmc.address, record(cluster).bmc.address) == (first, second)


def test_a_uuid_that_two_hosts_share_switches_nothing_off(cluster, bmcs):
    cluster.join("w3", other_facts={"product_uuid": bmcs["w1"].uuid})
    succeeds(cluster.finish("join"))
    apply(cluster, entry("w1", bmcs["w1"].address))
    assert_is_not_switched(cluster, "w1", bmcs["w1"])


def test_a_host_without_a_uuid_cannot_switch_another_host(cluster, bmcs):
    cluster.coordinator.publisher.update_host("w1", facts=cluster.host("w1").facts)
    report_uuid(cluster, "w2", "")
    apply(cluster, entry("w2", bmcs["w1"].address, requireUUID=False))
    assert_is_not_switched(cluster, "w2", bmcs["w1"])


@pytest.mark.parametrize("bmc_first", [True, False])
def test_the_machine_that_a_host_has_left_is_not_switched(cluster, bmcs, bmc_first):
    cluster.coordinator.publisher.update_host("w1", facts=cluster.host("w1").facts)
    if bmc_first:
        apply(cluster, entry("w1", bmcs["w1"].address))
    report_uuid(cluster, "w1", "9b2f6c1e-77aa-4d03-a1c5-0e84d2b6f319")
    apply(cluster, entry("w1", bmcs["w1"].address))
    assert_is_not_switched(cluster, "w1", bmcs["w1"])


def test_a_new_bmc_does_not_prune_the_files_of_later_steps(cluster, bmcs):
    (cluster.directory / "token").write_text("for the registry")
    registries = {"registry.example": {"username": "me", "passwordFile": "token"}}
    assert len(apply(cluster, entry("w1", bmcs["w1"].address), registries=registries)) == 2
    assert len(cluster.coordinator.pki.stored_files()) == 2


def test_a_bmc_from_init_survives_a_restore_but_not_its_host(simulate):
    cluster = simulate(0, 0)
    bmc = Bmc("ipmi://bmc-w1.example", "admin", cluster.coordinator.pki.store_file(b"password"))
    hosts = (HostEntry("cp1", "control-plane"), HostEntry("w1", "worker", bmc=bmc))
    cluster.start("bootstrap", bootstrap_arguments(hosts))
    for host in hosts:
        cluster.join(host.name, host.role)
    succeeds(cluster.finish("bootstrap"))
    Bmcs(cluster)
    restores.back_up(cluster)
    restores.lose_and_restore(cluster)
    assert read(cluster).failure == ""

    succeeds(restores.confirm(cluster))
    cluster.power_off("w1", cleanly=True)
    assert len(reset.warnings(ResetArguments("w1", successor="w2"), cluster.coordinator)) == 1
    succeeds(cluster.run("reset", ResetArguments("w1", force=True)))
    cluster.join("w1")
    assert (read(cluster).failure, cluster.coordinator.pki.stored_files()) == ("no-bmc", set())


def test_the_password_is_only_in_its_stored_file(cluster, real_bmc, capfd):
    coordinator, processes = cluster.coordinator, []

    def start(*argv, **options):
        processes.append(f"{argv} {options['env']}")
        return subprocesses.start(*argv, **options)

    cluster.replace("asyncio.create_subprocess_exec", start)
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.DEBUG))
    with structlog.testing.capture_logs() as log:
        output = cluster.apply({"hosts": [entry("w1", real_bmc.address)]}).output
        reading = switch_off(cluster)
    name = secret_name(record(cluster).bmc.password_file)
    for host in cluster.hosts:
        with pytest.raises(Refused):
            cluster.call("FetchSecret", host, name=name)

    assert any("power.bmc.child" in process for process in processes)
    assert log
    shown = (output, view.of_cluster(coordinator), cluster.events(), cluster.kfctl("audit").stdout, reading)
    found = {"processes": str(processes), "shown": document.encode(shown).decode(), "log": f"{log}{capfd.readouterr()}"}
    found |= {host.name: document.encode(host.specs).decode() for host in cluster.hosts}
    found |= {file.name: file.read_text("latin-1") for file in coordinator.directory.rglob("*") if file.is_file()}
    assert {where for where, _ in planted.leaks(found, [real_bmc.password.encode()])} == {name}
