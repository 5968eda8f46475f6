"""Health checks of hosts, nodes and add-ons. They change nothing in the cluster; see also cluster.connectivity."""
