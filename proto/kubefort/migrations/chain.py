"""Run the migrations in order."""

from kubefort.migrations import v1, v2, v3
from kubefort.migrations.documents import Data, Documents

MIGRATIONS = (v1, v2, v3)
"""The module at index N converts format N to format N + 1. Append only."""

FORMAT = len(MIGRATIONS)
"""The format that this build writes."""


def migrate_store(store: Documents, label: int) -> None:
    """Convert coordinator state that is labelled with this format to FORMAT."""
    # Format 2 and the builds before format 1 also wrote the label 1, so v1 and v2 go by what the records contain.
    # The label 2 is that of one such build, and never that of format 2.
    first = 0 if label in (1, 2) else label
    for migration in MIGRATIONS[first:]:
        migration.migrate_store(store)


def require_convertible(store: Documents) -> None:
    """Raise Refused if coordinator state without a label is too old to be converted, or even opened."""
    v1.require_convertible(store)


def migrate_spec(spec: Data) -> None:
    """Convert an agent's spec of any format to FORMAT, in place."""
    for migration in MIGRATIONS:
        migration.migrate_spec(spec)
