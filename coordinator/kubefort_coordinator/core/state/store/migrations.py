"""The store's schema version, and the migrations between versions.

The version is a document in the store, so it travels with the etcd log and with every backup.
"""

from collections.abc import Callable, Sequence

from kubefort import __version__
from kubefort.errors import Refused
from kubefort.model.document import decode, encode

from kubefort_coordinator.core.state.store import Store

Migration = Callable[[Store], None]


MIGRATIONS: tuple[Migration, ...] = ()
"""The first function converts version 1 to 2, the second 2 to 3, and so on. Append only.

A migration rewrites raw JSON with `Store.items` and `Store.put`, because the record classes describe only the newest
version. An older coordinator refuses a migrated store, so the rollback of a self-upgrade uses a copy from before the
migration; see features.backups.backup.roll_back.
"""

VERSION_KEY = ("meta", "schema-version")


def require_supported(store: Store, migrations: Sequence[Migration] = MIGRATIONS) -> int:
    """Return the store's schema version (1 for a new store). Raises Refused if it is newer than this coordinator."""
    body = store.get(*VERSION_KEY)
    newest = len(migrations) + 1
    version = 1 if body is None else decode(body, int, "the store's schema version")
    if version > newest:
        raise Refused(
            f"the coordinator state has schema version {version}, but kubefort-coordinator {__version__} supports "
            f"versions up to {newest}",
            "install the newer kubefort-coordinator that wrote this state, or restore a backup from before the upgrade",
        )
    return version


def is_outdated(store: Store) -> bool:
    """Return whether `migrate` would convert existing state."""
    newest = len(MIGRATIONS) + 1
    if require_supported(store, MIGRATIONS) == newest:
        return False
    return bool(store.items("settings"))  # a store without settings is new


def migrate(store: Store, migrations: Sequence[Migration] = MIGRATIONS) -> None:
    """Bring the store to the newest schema version in one transaction. Raises Refused if it is newer than that."""
    newest = encode(len(migrations) + 1)
    if store.get(*VERSION_KEY) == newest:
        return
    with store.transaction():
        version = require_supported(store, migrations)
        for migration in migrations[version - 1 :]:  # the first migration starts from version 1
            migration(store)
        store.put(*VERSION_KEY, newest)
