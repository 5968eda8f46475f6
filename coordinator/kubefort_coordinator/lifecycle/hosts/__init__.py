"""Ask the hosts and etcd whether the next step is safe, or whether the last one has worked."""
