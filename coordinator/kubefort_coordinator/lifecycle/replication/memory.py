"""What the serving coordinator asks of the main loop in `leadership`."""

import asyncio
from dataclasses import dataclass, field


@dataclass
class ReplicationMemory:
    """The requests of the serving coordinator, and the progress of its switch to several coordinators.

    Attributes:
        migrate: Set when the state must migrate to the other kind of store.
        resign: Set when another coordinator should lead.
        waiting_for: What the automatic switch to several coordinators waits for, or None.
    """

    migrate: asyncio.Event = field(default_factory=asyncio.Event)
    resign: asyncio.Event = field(default_factory=asyncio.Event)
    waiting_for: str | None = None
