name: kubefort
arch: ${KUBEFORT_ARCH}
version: ${KUBEFORT_VERSION}
platform: linux
section: admin
priority: optional
maintainer: Kubefort <kubefort@localhost>
vendor: Kubefort
license: Apache-2.0
description: |-
  Highly available Kubernetes clusters on Linux hosts
  Contains the kfctl command, the host agent, the virtual IP service and the
  coordinator, with a private Python. No service runs until the host creates or
  joins a cluster, and the coordinator runs only where it is set up.
# docs/reference/package.md says why each dependency is needed, and which repository has it.
depends: [libc6 (>= 2.28), ca-certificates, iproute2, iptables, kmod, mount, nftables, procps]
recommends: [conntrack]
suggests: [bird2]
overrides:
  rpm:
    depends:
      - glibc >= 2.28
      - ca-certificates
      - iproute
      - iptables-nft
      - kmod
      - nftables
      - procps-ng
      - util-linux
      - (container-selinux if selinux-policy-targeted)
      - (libselinux-utils if selinux-policy-targeted)
    recommends: [conntrack-tools]
    suggests: [bird]
contents:
  - src: build/packages/${KUBEFORT_ARCH}/tree
    dst: /usr/lib/kubefort
    type: tree
    expand: true
  # Trust the host's CAs, and no others. Without a mode, nfpm copies the type of the target on the build machine.
  - dst: /usr/lib/kubefort/ssl
    type: dir
    file_info: {mode: 0755}
  - src: /etc/ssl/certs/ca-certificates.crt
    dst: /usr/lib/kubefort/ssl/cert.pem
    type: symlink
    file_info: {mode: 0777}
    packager: deb
  - src: /etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem
    dst: /usr/lib/kubefort/ssl/cert.pem
    type: symlink
    file_info: {mode: 0777}
    packager: rpm
  - src: /etc/ssl/certs
    dst: /usr/lib/kubefort/ssl/certs
    type: symlink
    file_info: {mode: 0777}
  - src: build/packages/kfctl
    dst: /usr/bin/kfctl
    file_info: {mode: 0755}
  - src: build/packages/kubefort-agent
    dst: /usr/sbin/kubefort-agent
    file_info: {mode: 0755}
  - src: build/packages/kubefort-coordinator
    dst: /usr/sbin/kubefort-coordinator
    file_info: {mode: 0755}
  - src: build/packages/kubefort-vip
    dst: /usr/sbin/kubefort-vip
    file_info: {mode: 0755}
  - src: packaging/systemd/*.service
    dst: /usr/lib/systemd/system/
    file_info: {mode: 0644}
  - src: packaging/systemd/80-kubefort.preset
    dst: /usr/lib/systemd/system-preset/80-kubefort.preset
    packager: rpm
    file_info: {mode: 0644}
  - dst: /usr/share/kubefort
    type: dir
    file_info: {mode: 0755}
  - dst: /usr/share/doc/kubefort
    type: dir
    file_info: {mode: 0755}
  - src: packaging/etc/agent.yaml
    dst: /usr/share/kubefort/agent.yaml
    file_info: {mode: 0644}
  # What a message or a step names is not in /usr/share/doc, which minimal images exclude (path-exclude, nodocs).
  - src: CHANGELOG.md
    dst: /usr/share/kubefort/CHANGELOG.md
    file_info: {mode: 0644}
  - src: docs/tasks/adopt-kubeadm.md
    dst: /usr/share/kubefort/adopt-kubeadm.md
    file_info: {mode: 0644}
  - src: docs/tasks/hand-back.md
    dst: /usr/share/kubefort/hand-back.md
    file_info: {mode: 0644}
  - dst: /usr/share/kubefort/examples
    type: dir
    file_info: {mode: 0755}
  - src: docs/examples/hello.yaml
    dst: /usr/share/kubefort/examples/hello.yaml
    file_info: {mode: 0644}
  - src: docs/examples/prometheus.yaml
    dst: /usr/share/kubefort/examples/prometheus.yaml
    file_info: {mode: 0644}
  - src: docs/examples/traefik.yaml
    dst: /usr/share/kubefort/examples/traefik.yaml
    file_info: {mode: 0644}
  - dst: /usr/share/kubefort/monitoring
    type: dir
    file_info: {mode: 0755}
  - src: packaging/monitoring/rules.yml
    dst: /usr/share/kubefort/monitoring/rules.yml
    file_info: {mode: 0644}
  - src: packaging/monitoring/grafana.json
    dst: /usr/share/kubefort/monitoring/grafana.json
    file_info: {mode: 0644}
  - src: docs/reference/alerts.md
    dst: /usr/share/kubefort/monitoring/alerts.md
    file_info: {mode: 0644}
  - src: build/packages/${KUBEFORT_ARCH}/sbom.cdx.json
    dst: /usr/share/kubefort/sbom.cdx.json
    expand: true
    file_info: {mode: 0644}
  - src: build/packages/${KUBEFORT_ARCH}/licenses.gz
    dst: /usr/share/kubefort/third-party-licenses.gz
    expand: true
    file_info: {mode: 0644}
  - src: build/packages/completion.bash
    dst: /usr/share/bash-completion/completions/kfctl
    file_info: {mode: 0644}
  - src: build/packages/completion.zsh
    dst: /usr/share/zsh/vendor-completions/_kfctl
    packager: deb
    file_info: {mode: 0644}
  - src: build/packages/completion.zsh
    dst: /usr/share/zsh/site-functions/_kfctl
    packager: rpm
    file_info: {mode: 0644}
  - src: build/packages/completion.fish
    dst: /usr/share/fish/vendor_completions.d/kfctl.fish
    file_info: {mode: 0644}
  - src: build/packages/man/kfctl.1.gz
    dst: /usr/share/man/man1/kfctl.1.gz
    file_info: {mode: 0644}
  - src: build/packages/man/*.8.gz
    dst: /usr/share/man/man8/
    file_info: {mode: 0644}
  - src: packaging/copyright
    dst: /usr/share/doc/kubefort/copyright
    file_info: {mode: 0644}
  - src: build/packages/changelog.gz
    dst: /usr/share/doc/kubefort/changelog.gz
    file_info: {mode: 0644}
  - src: LICENSE
    dst: /usr/share/doc/kubefort/LICENSE
    packager: rpm
    file_info: {mode: 0644}
scripts:
  postinstall: packaging/scripts/postinst
  preremove: packaging/scripts/prerm
  postremove: packaging/scripts/postrm
deb:
  compression: zstd
rpm:
  compression: zstd
  buildhost: localhost
