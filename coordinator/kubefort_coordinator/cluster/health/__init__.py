"""On-demand health checks of hosts, nodes and add-ons. Nothing is checked in the background, and nothing is stored."""
