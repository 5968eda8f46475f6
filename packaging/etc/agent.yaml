# Configuration of the Kubefort agent. The host's desired state comes from the coordinator; this file only sets its address.
# After you edit this file, run `systemctl restart kubefort-agent`.

# Coordinator addresses as host:port, tried in order. `kfctl init` and `kfctl join` set this value.
#coordinator: ["192.0.2.10:7444"]
