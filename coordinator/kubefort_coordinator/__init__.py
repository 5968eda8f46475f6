"""The Kubefort coordinator, which stores the desired state and rolls out changes to the hosts."""
