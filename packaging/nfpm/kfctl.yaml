name: kfctl
arch: all
version: ${KUBEFORT_VERSION}
platform: linux
section: admin
priority: optional
maintainer: Kubefort <kubefort@localhost>
vendor: Kubefort
license: Apache-2.0
description: |-
  Command-line tool for Kubefort Kubernetes clusters
  kfctl creates highly available Kubernetes clusters on Linux hosts, and
  inspects, upgrades and repairs them.
depends:
  - kubefort-common (= ${KUBEFORT_VERSION})
suggests:
  - bash-completion
overrides:
  rpm:
    depends:
      - kubefort-common = ${KUBEFORT_VERSION}
contents:
  - src: build/packages/kfctl/kfctl
    dst: /usr/lib/kubefort/kfctl
    type: tree
  - src: build/packages/kfctl/launcher
    dst: /usr/bin/kfctl
    file_info: {mode: 0755}
  - src: build/packages/kfctl/completion.bash
    dst: /usr/share/bash-completion/completions/kfctl
    file_info: {mode: 0644}
  - src: build/packages/kfctl/completion.zsh
    dst: /usr/share/zsh/vendor-completions/_kfctl
    packager: deb
    file_info: {mode: 0644}
  - src: build/packages/kfctl/completion.zsh
    dst: /usr/share/zsh/site-functions/_kfctl
    packager: rpm
    file_info: {mode: 0644}
  - src: build/packages/kfctl/completion.fish
    dst: /usr/share/fish/vendor_completions.d/kfctl.fish
    file_info: {mode: 0644}
  - src: build/packages/man/kfctl.1.gz
    dst: /usr/share/man/man1/kfctl.1.gz
    file_info: {mode: 0644}
  - src: packaging/copyright
    dst: /usr/share/doc/kfctl/copyright
    file_info: {mode: 0644}
  - src: build/packages/changelog.gz
    dst: /usr/share/doc/kfctl/changelog.gz
    file_info: {mode: 0644}
scripts:
  postinstall: packaging/scripts/kfctl/postinst
  preremove: packaging/scripts/kfctl/prerm
  postremove: packaging/scripts/kfctl/postrm

deb:
  compression: zstd
rpm:
  compression: zstd
