site_name: Kubefort
site_dir: build/site
strict: true

theme:
  name: material
  font: false  # no web fonts: the site loads nothing from other servers
  features: [navigation.sections, navigation.footer, content.code.copy, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: material/weather-night, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: material/weather-sunny, name: Switch to light mode}

extra_css: [style.css]
plugins: [search]

markdown_extensions:
  - toc: {permalink: true}
  - pymdownx.highlight
  - pymdownx.superfences
  - pymdownx.snippets: {check_paths: true, base_path: [!relative $config_dir]}

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Home: index.md
  - Get started:
      - tasks/install.md
      - tasks/create-cluster.md
      - tasks/small-clusters.md
      - tasks/first-application.md
      - tasks/adopt-kubeadm.md
      - tasks/hand-back.md
      - tasks/air-gap.md
  - Add and remove hosts:
      - tasks/add-nodes.md
      - tasks/grow.md
      - tasks/unattended-joins.md
      - tasks/node-pools.md
      - tasks/drain-and-pause.md
      - tasks/remove-nodes.md
      - tasks/change-addresses.md
  - Upgrade and patch:
      - tasks/upgrade.md
      - tasks/roll-back.md
      - tasks/upgrade-component.md
      - tasks/self-upgrade.md
      - tasks/patches.md
      - tasks/reboots.md
      - tasks/rollouts.md
  - Prepare for failures:
      - tasks/backups.md
      - tasks/three-coordinators.md
      - tasks/shutdown.md
      - tasks/power.md
      - tasks/fencing.md
  - Monitor and troubleshoot:
      - tasks/dashboard.md
      - tasks/notifications.md
      - tasks/monitoring.md
      - tasks/troubleshoot.md
      - tasks/support-bundle.md
  - Configure the cluster:
      - tasks/change-settings.md
      - tasks/addons.md
      - tasks/run-modes.md
      - tasks/kubelet.md
      - tasks/container-runtime.md
      - tasks/containerd.md
      - tasks/registries-and-proxy.md
      - tasks/files.md
      - tasks/kernel-settings.md
      - tasks/external-ca-etcd.md
  - Set up the network:
      - tasks/virtual-ip.md
      - tasks/load-balancer.md
      - tasks/service-addresses.md
      - tasks/bgp.md
      - tasks/racks.md
      - tasks/kube-proxy.md
      - tasks/network-policies.md
      - tasks/addon-examples.md
  - Secure the cluster:
      - tasks/user-access.md
      - tasks/operators-and-tokens.md
      - tasks/certificates.md
      - tasks/audit.md
      - tasks/signing.md
  - Work remotely and automate:
      - tasks/laptop.md
      - tasks/automation.md
  - Disaster recovery:
      - recovery/index.md
      - Restore a cluster: recovery/restore.md
      - One host or etcd member lost: recovery/host-lost.md
      - Deleted objects: recovery/deleted-objects.md
      - etcd has unexpected data: recovery/unexpected-data.md
      - etcd is full: recovery/etcd-full.md
      - A disk is full: recovery/disk-full.md
      - Expired certificates: recovery/expired-certificates.md
      - Wrong clock: recovery/wrong-clock.md
      - Power outage: recovery/power-outage.md
      - Missing or replaced disk: recovery/missing-disk.md
      - Stuck or failed operation: recovery/failed-operation.md
      - Compromised host or key: recovery/compromised.md
  - Concepts:
      - concepts/architecture.md
      - security.md
      - concepts/health.md
      - concepts/connectivity.md
      - concepts/scale.md
      - concepts/virtual-ip.md
      - concepts/service-addresses.md
      - concepts/bgp.md
      - concepts/data-retention.md
      - concepts/host-failure.md
      - concepts/drift.md
      - concepts/damaged-files.md
      - concepts/glossary.md
  - Reference:
      - kfctl: reference/kfctl.md
      - reference/cluster-yaml.md
      - reference/input-files.md
      - reference/component-settings.md
      - reference/cis.md
      - reference/package.md
      - reference/compatibility.md
      - reference/ports.md
      - reference/metrics.md
      - reference/alerts.md
      - reference/connection-limits.md
      - reference/host-network.md
      - reference/host-limits.md
      - reference/preflight-checks.md
      - reference/exit-codes.md
      - reference/json-output.md
      - reference/crash-signatures.md
      - reference/operation-concurrency.md
      - reference/key-consumers.md
      - reference/support-matrix.md
  - About:
      - Comparison: comparison.md
      - testing.md
      - releasing.md
      - measured.md
