"""Format 3, of Kubefort 0.2.0: the cluster and each host have a version of the defaults.

A record without one has version 1, so nothing is converted. The new number keeps 0.1.0 from opening the state.
"""

from kubefort.migrations.documents import Data, Documents

CONVERTS: frozenset[str] = frozenset()


def migrate_store(store: Documents) -> None:
    """Change nothing."""


def migrate_spec(spec: Data) -> None:
    """Change nothing."""
