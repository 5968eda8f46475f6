"""The interface of the coordinator's store, which SQLite and etcd implement."""

from contextlib import AbstractContextManager
from typing import Protocol


class Store(Protocol):
    """Documents (bytes) by kind and name, and a bounded log of events.

    A write is visible at once, and becomes durable in order with the others. Nothing that depends on it may leave the
    process before `durable` returns. Responses, phases and the clients of `Coordinator` wait for that by themselves.
    """

    @property
    def is_durable(self) -> bool:
        """Whether all writes are durable."""
        ...

    async def durable(self) -> None:
        """Wait until all earlier writes are durable. Raises Unavailable if this is no longer the leader."""
        ...

    def transaction(self) -> AbstractContextManager[None]:
        """Commit all enclosed writes or none. Transactions nest, and only the outermost one commits."""
        ...

    def get(self, kind: str, name: str) -> bytes | None: ...

    def put(self, kind: str, name: str, body: bytes) -> None: ...

    def delete(self, kind: str, name: str) -> bool:
        """Delete a document and return whether it existed."""
        ...

    def items(self, kind: str) -> list[tuple[str, bytes]]:
        """Return (name, document) for each document of a kind, in creation order."""
        ...

    def add_event(self, body: bytes, owner: str = "") -> int:
        """Append an event and return its number. An owner that exceeds its quota loses its own oldest events.

        If the whole log is full, the owner that uses the most space loses its oldest events.
        """
        ...

    def keep_newest_events(self, count: int) -> None:
        """Delete all events but the `count` that were added last."""
        ...

    def events(self, after: int = 0) -> list[tuple[int, bytes]]:
        """Return (number, event) for each event whose number is greater than `after`, oldest first."""
        ...

    def close(self) -> None: ...
