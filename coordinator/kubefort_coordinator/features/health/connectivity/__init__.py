"""The connectivity check: try on each node what an application does (docs/concepts/connectivity.md).

objects   the check's pods and Service, and why a pod does not start
check     one run, from choosing the nodes to cleaning up
verdict   which node is to blame for a connection that fails
findings  the results in words
"""
