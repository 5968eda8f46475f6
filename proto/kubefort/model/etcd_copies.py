"""The bound on old copies of a member's data directory, shared by the agent and the coordinator."""

from __future__ import annotations

LIMIT = 3
"""With this many old copies on a host, the coordinator no longer rebuilds the host's member automatically."""

FOUND, LIMIT_REACHED = "EtcdOldData", "EtcdOldDataLimit"
"""Names of the agent's warning that lists the copies: below LIMIT, and from LIMIT on."""
