"""Give up the management of a cluster, and leave it running for kubeadm."""
