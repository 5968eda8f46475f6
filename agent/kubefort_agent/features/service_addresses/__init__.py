"""Configure and observe the addresses of Services of type LoadBalancer, which kubefort-vip holds."""
