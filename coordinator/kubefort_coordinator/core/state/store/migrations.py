"""The format of a store, and its conversion to the newest one. kubefort.migrations has the steps.

The format's number is a document in the store, so it travels with the etcd log and with every backup.
"""

from kubefort import __version__
from kubefort.errors import MALFORMED, InvalidInput, Refused, describe_bug
from kubefort.migrations import chain
from kubefort.model.document import decode, encode

from kubefort_coordinator.core.state.store import Store

VERSION_KEY = ("meta", "schema-version")
WRITER_KEY = ("meta", "kubefort-version")
"""The version of Kubefort that last read the whole state, and went on to use it."""
_UNNAMED_WRITER = "0.1.0"
"""All builds that did not record their version had this one."""


def require_supported(store: Store) -> int:
    """Return the store's format, which is 1 if it names none. Raises Refused if it is newer than this coordinator."""
    body = store.get(*VERSION_KEY)
    if body is None:
        chain.require_convertible(store)
    version = 1 if body is None else decode(body, int, "the format of the coordinator state")
    if version > chain.FORMAT:
        raise Refused(
            f"the coordinator state has format {version}, but Kubefort {__version__} reads only up to {chain.FORMAT}",
            f"nothing was changed; install Kubefort {writer(store)}, which wrote this state, or a later version",
        )
    return version


def writer(store: Store) -> str:
    """Return the version of Kubefort that wrote the state."""
    body = store.get(*WRITER_KEY)
    return _UNNAMED_WRITER if body is None else decode(body, str, "the version that wrote the coordinator state")


def is_outdated(store: Store) -> bool:
    """Return whether `migrate` would convert existing state."""
    return require_supported(store) < chain.FORMAT and bool(store.items("settings"))  # a new store has no settings


def migrate(store: Store) -> None:
    """Convert the store to the newest format, within the caller's transaction, and record this version as its writer.

    Raises Refused if the format is newer, and InvalidInput if a record does not have the format that the store names.
    """
    version = require_supported(store)
    try:
        chain.migrate_store(store, version)
    except MALFORMED as error:
        raise InvalidInput(f"cannot convert it from format {version}: {describe_bug(error)}") from error
    store.put(*VERSION_KEY, encode(chain.FORMAT))
    store.put(*WRITER_KEY, encode(__version__))
