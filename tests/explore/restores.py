"""Back up the only coordinator of a simulated cluster, lose it, and restore it."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from kfctl.api import credentials
from kubefort import __version__
from kubefort.model.operations.operation import ConfirmRestoreArguments, OperationState
from kubefort.pki import identity
from kubefort_coordinator.core.pki import operators
from kubefort_coordinator.core.util import encryption
from kubefort_coordinator.lifecycle.backups import backup, backup_file
from kubefort_coordinator.main import restore_backup

from tests.explore.cluster import SimulatedCluster
from tests.explore.host import RECONNECT_S, Agent, Host

KEY = encryption.new_key()
PUBLIC = encryption.public_key(KEY)


@contextlib.contextmanager
def coordinator_stopped(cluster: SimulatedCluster) -> Iterator[Path]:
    """Yield the state directory while the coordinator is down. Then start it, and let the agents connect."""
    simulation = cluster.simulation
    directory = cluster.coordinator.directory
    cluster.wait()  # the hosts get their newest specs
    simulation.kill_coordinator(simulation.leader)
    cluster.wait()
    yield directory
    simulation.start_coordinator(simulation.leader)
    cluster.wait(RECONNECT_S)


def back_up(cluster: SimulatedCluster) -> Path:
    """Save the coordinator's state for KEY, without etcd's data, and return the file."""
    file = cluster.directory / "backup.tar"
    backup.write(cluster.coordinator.directory, file, PUBLIC)
    return file


def forge(genuine: Path, target: Path) -> None:
    """Write the best backup that someone without the fleet CAs' keys can: everything else is as in `genuine`."""
    state = backup_file.read_state(genuine, KEY)
    for name in state:
        if name.startswith("pki/fleet-ca") and ".key" in name:
            state[name] = identity.new_key().encode()
    backup_file.write(target, None, encryption.encrypt(backup_file.archive(state), PUBLIC))


def admit_root(cluster: SimulatedCluster) -> None:
    """Make the admin the root who ran the restore, as `kfctl restore` does."""
    admin = credentials.read(cluster.admin_config).identity
    operators.add_local_admin(cluster.coordinator.records, admin.common_name, admin.key_hash)


def lose_and_restore(cluster: SimulatedCluster, *, admits_root: bool = True) -> None:
    """Replace the coordinator's state with that of `back_up`, and give it the bundles again."""
    with coordinator_stopped(cluster) as state:
        lost = state.rename(cluster.directory / "lost")
        restore_backup(state, cluster.directory / "backup.tar", KEY, cluster.simulation.leader.address)
        (lost / "bundles").rename(state / "bundles")
    if admits_root:
        admit_root(cluster)


def confirm(cluster: SimulatedCluster) -> OperationState:
    return cluster.run("confirm-restore", ConfirmRestoreArguments())


def lose_hosts(cluster: SimulatedCluster, *names: str) -> None:
    """Remove machines for good, so that new ones can take their names and addresses."""
    lost = [cluster.host(name) for name in names]
    cluster.power_off(*names, cleanly=True)
    for host in lost:
        cluster.hosts.remove(host)
        del cluster.simulation.agents[host]


def enrol_with_empty_disk(cluster: SimulatedCluster, host: Host) -> str:
    """Enrol a new machine for the control-plane host of its name, and start its agent. Return the ID of its join."""
    token = cluster.call("CreateToken", role="control-plane", uses=1, host=host.name).token
    host.key = identity.new_key()
    csr = identity.new_csr(host.key, host.name)
    response = cluster.call(
        "Enrol", token=token, csr=csr, facts=host.facts, version=__version__, time=cluster.now, bare=True
    )
    host.certificate = response.certificate
    host.coordinator = cluster.simulation.leader.address
    cluster.hosts.append(host)
    cluster.simulation.agents[host] = Agent(cluster.simulation, host)
    cluster.wait()
    return response.operation_id
