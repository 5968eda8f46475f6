"""The records of a feature. They are replicated and backed up with all others, and deleted with the cluster."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from kubefort.model.document import Document, decode

from kubefort_coordinator.core.state.records.access import FEATURE, Records


@dataclass(frozen=True)
class Table[D: Document]:
    """Records of one type. `key` returns a record's unique name, and `order` its place in `all`."""

    name: str
    record: type[D]
    key: Callable[[D], str]
    order: Callable[[D], float] = lambda record: 0.0

    def __post_init__(self) -> None:
        TABLES.append(self)

    def all(self, records: Records) -> list[D]:
        rows = []
        for name, body in records.store.items(FEATURE):
            if name.startswith(f"{self.name}/"):
                rows.append(decode(body, self.record, f"record {name}"))
        return sorted(rows, key=self.order)

    def get(self, records: Records, key: str) -> D | None:
        return records.get(FEATURE, f"{self.name}/{key}", self.record)

    def put(self, records: Records, record: D) -> None:
        records.put(FEATURE, f"{self.name}/{self.key(record)}", record)

    def delete(self, records: Records, key: str) -> bool:
        """Delete a record, and return whether it existed."""
        return records.delete(FEATURE, f"{self.name}/{key}")


TABLES: list[Table[Any]] = []
"""Every table that has been declared, so that the whole state can be checked before it is used."""
