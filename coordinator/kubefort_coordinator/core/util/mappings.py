"""Keep the mappings of a long-running process from growing."""

from collections.abc import MutableMapping, Set
from typing import Any


def keep_only(keys: Set[str], *mappings: MutableMapping[str, Any]) -> None:
    """Delete from each of the mappings the entries whose keys are not in `keys`."""
    for mapping in mappings:
        for key in mapping.keys() - keys:
            del mapping[key]
