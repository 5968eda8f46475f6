"""Format lists of names for messages."""

from __future__ import annotations

import re
from collections.abc import Sequence

from kubefort.model.fixes import UNSAFE_NAME


def format_names(names: Sequence[str], most: int = 5) -> str:
    """Join names with commas. Beyond `most` names, end with "and N more"."""
    more = f" and {len(names) - most} more" if len(names) > most else ""
    return ", ".join(names[:most]) + more


def first_lines(lines: Sequence[str], most: int = 20) -> list[str]:
    """Return at most `most` of the lines, followed by "and N more" if there are more."""
    return [*lines[:most], f"and {len(lines) - most} more"] if len(lines) > most else [*lines]


def argument(name: str) -> str:
    """Return a name that the API server does not validate, for use in a command; or "NAME" if that is not safe."""
    return name if re.fullmatch(r"\w[\w.-]{0,252}", name, re.ASCII) else UNSAFE_NAME
