"""Format lists of names for messages."""

from __future__ import annotations

from collections.abc import Sequence


def format_names(names: Sequence[str], most: int = 5) -> str:
    """Join names with commas. Beyond `most` names, end with "and N more"."""
    more = f" and {len(names) - most} more" if len(names) > most else ""
    return ", ".join(names[:most]) + more
