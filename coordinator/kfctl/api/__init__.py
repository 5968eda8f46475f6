"""The client of the coordinator's API, and the operator's credentials."""
