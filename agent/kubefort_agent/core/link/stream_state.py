"""The state of the stream to the coordinator, which the link writes and other parts of the agent read."""

import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from kubefort.model.hosts.spec import NodeSpec

if TYPE_CHECKING:
    from kubefort.v1.fleet_pb2_grpc import FleetServiceAsyncStub

RECONNECT_S = 5.0
"""How long after the end of a stream a fetch waits for the next stream."""


class StreamState:
    """Whether a stream to the coordinator is open, and what has arrived on it.

    Attributes:
        stored_spec: Returns the spec on the host's disk, or None if it has none.
        open_stub: The stub for calls over the stream's channel, or None until the coordinator has answered.
        last_address: The address that answered last, or None if none has, or if it is no longer valid.
        last_contact: The monotonic time at which the last stream ended. Before that, the time the agent started.
        has_received_spec: Whether the open stream has delivered the stored spec.
    """

    def __init__(self, stored_spec: Callable[[], NodeSpec | None]) -> None:
        self.stored_spec = stored_spec
        self.open_stub: FleetServiceAsyncStub | None = None
        self.last_address: str | None = None
        self.last_contact = time.monotonic()
        self.has_received_spec = False

    def stub(self) -> FleetServiceAsyncStub | None:
        """Return the stub for calls to the coordinator, or None while disconnected."""
        return self.open_stub

    def seconds_since_contact(self) -> float:
        return time.monotonic() - self.last_contact

    def is_reconnecting(self) -> bool:
        """Return whether a stream has ended less than RECONNECT_S ago, and the next is not open yet."""
        return self.open_stub is None and self.last_address is not None and self.seconds_since_contact() < RECONNECT_S

    def current_spec(self) -> NodeSpec | None:
        """Return the host's spec if the coordinator has sent it on the stream that is open now."""
        return self.stored_spec() if self.has_received_spec else None

    def record_end(self) -> None:
        """Record that the stream has ended."""
        if self.open_stub is not None:
            self.last_contact = time.monotonic()
        self.open_stub = None
        self.has_received_spec = False
