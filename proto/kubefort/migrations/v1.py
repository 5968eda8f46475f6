"""Format 1."""

from kubefort.migrations.documents import Data, Documents


def migrate_store(store: Documents) -> None:
    pass


def migrate_spec(spec: Data) -> None:
    pass
