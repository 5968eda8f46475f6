"""The connection to the coordinator, and the agent's client certificate."""
