"""Ask the hosts, etcd and Kubernetes whether the next step is safe, or whether the last one has worked."""
