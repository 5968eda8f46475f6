"""Back up a running coordinator, lose it, and restore it."""

import asyncio
from pathlib import Path

from kubefort.model.operations.operation import ConfirmRestoreArguments, OperationState
from kubefort.pki import identity
from kubefort_coordinator.core.pki import operators
from kubefort_coordinator.core.util import encryption
from kubefort_coordinator.features.backups import backup_file
from kubefort_coordinator.features.backups.backup import write as write_backup
from kubefort_coordinator.main import restore_backup

from tests.support.coordinator.running import Running
from tests.support.coordinator.world import World

KEY = encryption.new_key()


async def back_up(running: Running) -> None:
    for host in running.world.hosts:
        host.remembers = True
    directory = running.world.directory
    await asyncio.to_thread(write_backup, directory / "state", directory / "file", encryption.public_key(KEY))


def forge(genuine: Path, target: Path, key: str) -> None:
    """Write the best backup that someone without the fleet CAs' keys can: everything else is as in `genuine`."""
    state = backup_file.read_state(genuine, key)
    state |= {name: identity.new_key().encode() for name in state if name.startswith("pki/fleet-ca") and ".key" in name}
    backup_file.write(target, None, encryption.encrypt(backup_file.archive(state), encryption.public_key(key)))


def admit_root(world: World) -> None:
    """Make the world's operator the root who ran the restore, as `kfctl restore` does."""
    operators.add_local_admin(world.coordinator.records, world.operator.common_name, world.operator.key_hash)


async def lose_and_restore(running: Running) -> None:
    """Replace the coordinator with its backup, add the bundle, and wait for the hosts that still have access."""
    world, state = running.world, running.world.directory / "state"
    await world.delivered()
    await world.stop()
    state.rename(world.directory / "lost")
    await asyncio.to_thread(restore_backup, state, world.directory / "file", KEY, "127.0.0.1")
    (world.directory / "lost/bundles").rename(state / "bundles")
    await world.start()
    admit_root(world)
    live = [host.name for host in world.hosts if host.task is not None and not host.task.done()]
    await world.until(lambda: all(world.coordinator.sessions.session(name).connections for name in live))


async def confirm(running: Running) -> OperationState:
    return await running.end((await running.start("confirm-restore", ConfirmRestoreArguments())).id)
