"""Configure and observe the API's virtual IP, which kubefort-vip holds."""
