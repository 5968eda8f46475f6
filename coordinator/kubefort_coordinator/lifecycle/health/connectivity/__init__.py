"""The connectivity check: try on each node what an application does (docs/concepts/connectivity.md).

objects    the check's pods and Service, and why a pod does not start
check      one run, from choosing the nodes to cleaning up
kubelets   the step in which the API servers try the kubelets
verdict    which node is to blame for a connection that fails
reporting  the results in words
gate       the checks before and after each batch of a rollout
"""
