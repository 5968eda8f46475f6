"""Build a Kubefort cluster on lab hosts with the commands that an operator would run, and check its health."""
