name: kubefort-agent
arch: all
version: ${KUBEFORT_VERSION}
platform: linux
section: admin
priority: optional
maintainer: Kubefort <kubefort@localhost>
vendor: Kubefort
license: Apache-2.0
description: |-
  Host agent for Kubefort Kubernetes clusters
  The agent runs on every host. It prepares the host, manages the kubelet, etcd,
  the control plane, the load balancer and the virtual IP, repairs drift, and
  reports the host's status to the coordinator.
depends:
  - kubefort-common (= ${KUBEFORT_VERSION})
  - conntrack
  - containerd | containerd.io
  - ethtool
  - iproute2
  - iptables
  - nftables
  - kmod
  - mount
  - procps
recommends:
  - containernetworking-plugins
  - socat
overrides:
  rpm:
    depends:
      - kubefort-common = ${KUBEFORT_VERSION}
      - conntrack-tools
      - ethtool
      - iproute
      - iptables
      - nftables
      - kmod
      - procps-ng
      - util-linux
    recommends:
      - containerd.io
      - containernetworking-plugins
      - socat
contents:
  - src: build/packages/agent/kubefort_agent
    dst: /usr/lib/kubefort/kubefort_agent
    type: tree
  - src: build/packages/agent/kubefort-agent
    dst: /usr/sbin/kubefort-agent
    file_info: {mode: 0755}
  - src: build/packages/agent/kubefort-vip
    dst: /usr/sbin/kubefort-vip
    file_info: {mode: 0755}
  - src: packaging/systemd/kubefort-agent.service
    dst: /usr/lib/systemd/system/kubefort-agent.service
    file_info: {mode: 0644}
  - src: packaging/systemd/kubefort-vip.service
    dst: /usr/lib/systemd/system/kubefort-vip.service
    file_info: {mode: 0644}
  - src: packaging/systemd/80-kubefort-agent.preset
    dst: /usr/lib/systemd/system-preset/80-kubefort-agent.preset
    packager: rpm
    file_info: {mode: 0644}
  - src: packaging/etc/agent.yaml
    dst: /usr/share/kubefort/agent.yaml
    file_info: {mode: 0644}
  - src: build/packages/man/kubefort-agent.8.gz
    dst: /usr/share/man/man8/kubefort-agent.8.gz
    file_info: {mode: 0644}
  - src: build/packages/man/kubefort-vip.8.gz
    dst: /usr/share/man/man8/kubefort-vip.8.gz
    file_info: {mode: 0644}
  - src: packaging/copyright
    dst: /usr/share/doc/kubefort-agent/copyright
    file_info: {mode: 0644}
  - src: build/packages/changelog.gz
    dst: /usr/share/doc/kubefort-agent/changelog.gz
    file_info: {mode: 0644}
scripts:
  postinstall: packaging/scripts/agent/postinst
  preremove: packaging/scripts/agent/prerm
  postremove: packaging/scripts/agent/postrm
deb:
  compression: zstd
rpm:
  compression: zstd
