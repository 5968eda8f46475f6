name: kubefort-coordinator
arch: all
version: ${KUBEFORT_VERSION}
platform: linux
section: admin
priority: optional
maintainer: Kubefort <kubefort@localhost>
vendor: Kubefort
license: Apache-2.0
description: |-
  Coordinator for Kubefort Kubernetes clusters
  The coordinator stores the cluster's desired state, acts as its
  certificate authority, and runs operations such as bootstrap, join, upgrade
  and key rotation.
depends:
  - kubefort-common (= ${KUBEFORT_VERSION})
recommends:
  - kfctl
overrides:
  rpm:
    depends:
      - kubefort-common = ${KUBEFORT_VERSION}
contents:
  - src: build/packages/coordinator/kubefort_coordinator
    dst: /usr/lib/kubefort/kubefort_coordinator
    type: tree
  - src: build/packages/coordinator/kubefort-coordinator
    dst: /usr/sbin/kubefort-coordinator
    file_info: {mode: 0755}
  - src: packaging/systemd/kubefort-coordinator.service
    dst: /usr/lib/systemd/system/kubefort-coordinator.service
    file_info: {mode: 0644}
  - src: packaging/systemd/80-kubefort-coordinator.preset
    dst: /usr/lib/systemd/system-preset/80-kubefort-coordinator.preset
    packager: rpm
    file_info: {mode: 0644}
  - src: build/packages/man/kubefort-coordinator.8.gz
    dst: /usr/share/man/man8/kubefort-coordinator.8.gz
    file_info: {mode: 0644}
  - src: packaging/copyright
    dst: /usr/share/doc/kubefort-coordinator/copyright
    file_info: {mode: 0644}
  - src: build/packages/changelog.gz
    dst: /usr/share/doc/kubefort-coordinator/changelog.gz
    file_info: {mode: 0644}
scripts:
  postinstall: packaging/scripts/coordinator/postinst
  preremove: packaging/scripts/coordinator/prerm
  postremove: packaging/scripts/coordinator/postrm
deb:
  compression: zstd
rpm:
  compression: zstd
