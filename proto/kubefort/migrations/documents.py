"""Edit stored documents as JSON data."""

from collections.abc import Iterator
from typing import Any, Protocol

import msgspec

Data = dict[str, Any]


class Documents(Protocol):
    """The part of the coordinator's store that a migration uses. `items` are in the order of their creation."""

    def get(self, kind: str, name: str) -> bytes | None: ...

    def put(self, kind: str, name: str, body: bytes) -> None: ...

    def delete(self, kind: str, name: str) -> bool: ...

    def items(self, kind: str) -> list[tuple[str, bytes]]: ...


def encode(data: object) -> bytes:
    """Encode data as the coordinator does, so that the same document has the same bytes."""
    return msgspec.json.encode(data, order="sorted")


def edit(store: Documents, kind: str, prefix: str = "") -> Iterator[tuple[str, Data]]:
    """Yield (name, data) for each document of a kind whose name has the prefix, and store what the caller changes.

    A document that is no JSON object is left as it is. The coordinator reports it when it checks the result.
    """
    for name, body in store.items(kind):
        if not name.startswith(prefix):
            continue
        try:
            data = msgspec.json.decode(body, type=Data)
        except msgspec.DecodeError, UnicodeError:
            continue
        before = encode(data)
        yield name, data
        after = encode(data)
        if after != before:
            store.put(kind, name, after)
