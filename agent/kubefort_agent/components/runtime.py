"""The container runtime and the pod network of one host: the configurations of containerd, crictl and CNI."""

from __future__ import annotations

import json
import re
from pathlib import Path

from kubefort_agent.components.component import Context
from kubefort_agent.components.kubelet import RUNTIME_ENDPOINT, digest, document
from kubefort_agent.resources import File, Link, Resource, Unit

CONTAINERD_CONFIG = Path("/etc/containerd/config.toml")
CRICTL_CONFIG = Path("/etc/crictl.yaml")
CNI_CONFIG = Path("/etc/cni/net.d/10-kubefort.conflist")
CNI_PLUGINS = Path("/opt/cni/bin")
"""Where flannel, Calico and others install their plugins, regardless of the distribution's plugin directory."""

_CONFIG = """\
# Written by Kubefort. Configure registry mirrors and credentials in /etc/containerd/certs.d/HOST/hosts.toml.
# Put other settings in /etc/containerd/conf.d. Before containerd 2.0, a plugin section in a file there replaces
# all settings of that plugin in this file.
version = {version}
imports = ["/etc/containerd/conf.d/*.toml"]

[plugins."{runtime}"]
  restrict_oom_score_adj = {restricted}
{pause}
[plugins."{runtime}".containerd]
  default_runtime_name = "runc"

[plugins."{runtime}".containerd.runtimes.runc]
  runtime_type = "io.containerd.runc.v2"

[plugins."{runtime}".containerd.runtimes.runc.options]
  SystemdCgroup = {systemd}

[plugins."{runtime}".cni]
  {directories}
  conf_dir = "/etc/cni/net.d"

[plugins."{images}".registry]
  config_path = "/etc/containerd/certs.d"
"""

# Debian keeps containerd out of /opt (see the package's config.toml).
_DEBIAN = """
[plugins."io.containerd.internal.v1.opt"]
  path = "/var/lib/containerd"
"""


def containerd_config(context: Context) -> bytes:
    """Return config.toml: version 2 for containerd 1.x, version 3 since 2.0 (containerd, docs/cri/config.md)."""
    facts, pause = context.facts, context.image("pause")
    found = re.match(r"(\d+)\.(\d+)", facts.containerd_version)
    version = (int(found[1]), int(found[2])) if found else (1, 0)
    if version < (2, 0):
        runtime = images = "io.containerd.grpc.v1.cri"
        sandbox = f'  sandbox_image = "{pause}"\n'
    else:
        runtime, images = "io.containerd.cri.v1.runtime", "io.containerd.cri.v1.images"
        sandbox = f'\n[plugins."{images}".pinned_images]\n  sandbox = "{pause}"\n'
    text = _CONFIG.format(
        version=2 if version < (2, 0) else 3,
        runtime=runtime,
        images=images,
        pause=sandbox,
        restricted=json.dumps(facts.oom_restricted),
        systemd=json.dumps(facts.cgroup_driver == "systemd"),
        directories=f'bin_dir = "{facts.cni_bin_dir}"' if version < (2, 1) else f'bin_dirs = ["{facts.cni_bin_dir}"]',
    )
    return (text + (_DEBIAN if facts.os_family == "debian" else "")).encode()


def cni_config(context: Context) -> bytes:
    """Return the CNI configuration: a bridge with the host's pod CIDRs. Pod traffic is routed, not masqueraded."""
    cidrs = context.spec.node.pod_cidrs
    ipam = {
        "type": "host-local",
        "ranges": [[{"subnet": cidr}] for cidr in cidrs],
        "routes": [{"dst": "::/0" if ":" in cidr else "0.0.0.0/0"} for cidr in cidrs],
    }
    bridge = {"type": "bridge", "bridge": "cni0", "isGateway": True, "ipMasq": False, "hairpinMode": True, "ipam": ipam}
    portmap = {"type": "portmap", "capabilities": {"portMappings": True}}
    config = {"cniVersion": "0.3.1", "name": "kubefort", "plugins": [bridge, portmap]}
    return (json.dumps(config, indent=2) + "\n").encode()


def runtime(context: Context) -> tuple[Resource, ...]:
    """Return the resources that configure containerd for kubelet and run it."""
    config = containerd_config(context)
    crictl = {"runtime-endpoint": RUNTIME_ENDPOINT, "image-endpoint": RUNTIME_ENDPOINT, "timeout": 10}
    return (
        File(CONTAINERD_CONFIG, config, unit="containerd.service"),
        Unit("containerd.service", "", restart_on=(digest(config), *context.restarted("containerd"))),
        File(CRICTL_CONFIG, document(crictl)),
    )


def pod_network(context: Context) -> tuple[Resource, ...]:
    """Return the CNI configuration for a routed pod network, or a link to the plugin directory for a manifest."""
    directory = context.facts.cni_bin_dir
    if context.spec.cluster.pod_network == "manifest":
        return () if directory == str(CNI_PLUGINS) else (Link(CNI_PLUGINS, directory),)
    if not context.spec.node.pod_cidrs:
        return ()
    return (File(CNI_CONFIG, cni_config(context)),)
