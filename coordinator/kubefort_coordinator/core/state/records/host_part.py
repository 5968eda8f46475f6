"""A record that its owner keeps inside a host's record, so that both change, and are deleted, together."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, cast

import msgspec
from kubefort.errors import InvalidInput
from kubefort.model.document import Document, encode

from kubefort_coordinator.core.state.records.documents import HostRecord

Clamp = Callable[[float], float]
"""Returns a time in seconds since 1970, or the present if that time is in the future."""


@dataclass(frozen=True)
class HostPart[D: Document | None]:
    """One entry of HostRecord.parts. The core knows nothing of its contents, and no spec depends on them.

    Attributes:
        default: What a host has without the entry.
        with_times: Returns a value with each time of a past action clamped, to undo what a wrong clock has left.
    """

    name: str
    record: type[Document]
    default: D
    with_times: Callable[[D, Clamp], D] = lambda value, clamp: value

    def __post_init__(self) -> None:
        HOST_PARTS.append(self)

    def of(self, host: HostRecord) -> D:
        """Return the host's value. Raises InvalidInput if it is damaged."""
        if self.name not in host.parts:
            return self.default
        try:
            return cast(D, msgspec.convert(host.parts[self.name], self.record))
        except msgspec.ValidationError as error:
            raise InvalidInput(f"invalid record host/{host.name}: {self.name}: {error}") from None

    def entry(self, value: D) -> dict[str, object]:
        """Return a value as it is stored. That is nothing for the default."""
        if value is None or value == self.default:
            return {}
        return {self.name: msgspec.json.decode(encode(value))}

    def put(self, host: HostRecord, value: D) -> HostRecord:
        """Return the host's record with this value."""
        others = {name: data for name, data in host.parts.items() if name != self.name}
        return msgspec.structs.replace(host, parts=others | self.entry(value))


HOST_PARTS: list[HostPart[Any]] = []
"""Every part that has been declared."""
