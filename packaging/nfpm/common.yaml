name: kubefort-common
arch: ${KUBEFORT_ARCH}
version: ${KUBEFORT_VERSION}
platform: linux
section: admin
priority: optional
maintainer: Kubefort <kubefort@localhost>
vendor: Kubefort
license: Apache-2.0
description: |-
  Shared Python modules for Kubefort
  Contains Kubefort's data model and wire protocol, and private copies of its
  third-party dependencies for Python 3.10 to 3.13. It does not modify the
  system's Python packages.
depends:
  - python3 (>= 3.10)
overrides:
  rpm:
    depends:
      - /usr/bin/python3
contents:
  - src: build/packages/common/kubefort
    dst: /usr/lib/kubefort/kubefort
    type: tree
  - src: ${KUBEFORT_THIRD_PARTY}
    dst: /usr/lib/kubefort
    type: tree
    expand: true
  - src: packaging/bytecode
    dst: /usr/lib/kubefort/bytecode
    file_info: {mode: 0755}
  - src: packaging/copyright
    dst: /usr/share/doc/kubefort-common/copyright
    file_info: {mode: 0644}
  - src: build/packages/changelog.gz
    dst: /usr/share/doc/kubefort-common/changelog.gz
    file_info: {mode: 0644}
scripts:
  postinstall: packaging/scripts/common/postinst
  preremove: packaging/scripts/common/prerm

deb:
  compression: zstd
  triggers:
    interest_noawait: [/usr/bin/python3]
rpm:
  compression: zstd
