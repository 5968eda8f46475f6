"""The agent as a systemd service: its connection to the coordinator, its client certificate and its main loop."""
