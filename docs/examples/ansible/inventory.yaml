all:
  vars:
    # The package on this machine. Set another one for hosts of another architecture, or for those that use .rpm.
    kubefort_package: dist/kubefort_0.2.0_amd64.deb
    # The control-plane host that creates the cluster and the tokens.
    kubefort_first_host: cp1
    kubefort_init_flags: [--vip, 10.0.0.100]
control_plane:
  hosts:
    cp1: {ansible_host: 10.0.0.1}
    cp2: {ansible_host: 10.0.0.2}
    cp3: {ansible_host: 10.0.0.3}
workers:
  hosts:
    w1: {ansible_host: 10.0.0.11}
    w2:
      ansible_host: 10.0.0.12
      kubefort_token_flags: [--label, disk=ssd]
