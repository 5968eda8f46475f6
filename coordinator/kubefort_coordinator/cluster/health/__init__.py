"""Health checks of hosts, nodes and add-ons. The coordinator starts them only on request, and stores nothing."""
