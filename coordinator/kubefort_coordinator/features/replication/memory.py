"""What the serving coordinator asks of the main loop in `leadership`."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field


@dataclass
class Switch:
    """`moves` is set when the state must migrate to the other kind of store, and `resigns` when another should lead.

    `wait` is what the automatic switch to several coordinators waits for, or "".
    """

    moves: asyncio.Event = field(default_factory=asyncio.Event)
    resigns: asyncio.Event = field(default_factory=asyncio.Event)
    wait: str = ""
