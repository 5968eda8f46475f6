"""The versions of Kubefort's defaults. A new version of Kubefort changes no running cluster by itself.

A cluster keeps the version with which it was created, so an omitted setting never gets a default that is newer.
A host has a version too, which decides its flags and files. It gets the newest one in its next rollout, or at once if
that restarts nothing on the host.
"""

import re
from collections.abc import Callable
from typing import NamedTuple

from kubefort.model.settings.cluster import Cluster, arguments, flag_values

FIRST = 1
"""The version of Kubefort 0.1.0, which recorded none. A cluster that kubeadm has built also starts with it."""
CURRENT = 2

ADMISSION_PLUGINS_ADD_UP = 2
"""From this version on, `enable-admission-plugins` in `extraArgs` adds to Kubefort's own plugins."""
HAPROXY_NAMES_DIFFER = 2
"""From this version on, HAProxy's frontend has another name than its backend, as HAProxy 3.3 requires."""

KUBELET_FLAGS_ARE_ESCAPED = 2
"""From this version on, systemd neither splits a value of a kubelet flag nor removes its quotes and backslashes."""
SPECIAL_TO_SYSTEMD = re.compile(r"""[ '"\\]""")

FILES_HAVE_HEADERS = 2
"""From this version on, Kubefort's files start with a comment. That restarts nothing, so it is not a HostChange."""

NEWER_SETTINGS = {"store": FIRST, "deadHostSeconds": FIRST, "denyExternalIPs": 2, "networkPolicies": 2}
"""A path in cluster.yaml → the version that gave it its present default. Clusters from before 0.1.0 can have 0."""


class HostChange(NamedTuple):
    """A flag or a file that differs from one version of the defaults on.

    Attributes:
        component: What restarts.
        description: Completes "restart COMPONENT to ...".
        affects: Returns whether a host with these settings, if it runs the component, gets the difference.
    """

    version: int
    component: str
    description: str
    affects: Callable[[Cluster], bool]


def _replaces_node_restriction(cluster: Cluster) -> bool:
    flags = cluster.component("kube-apiserver").extra_args
    enabled = flag_values(flags.get("enable-admission-plugins"))
    disabled = flag_values(flags.get("disable-admission-plugins"))
    named = [plugin.strip() for value in (*enabled, *disabled) for plugin in value.split(",")]
    return bool(enabled) and "NodeRestriction" not in named


def _has_special_kubelet_flag(cluster: Cluster) -> bool:
    return any(SPECIAL_TO_SYSTEMD.search(value) for _, value in arguments(cluster.component("kubelet").extra_args))


HOST_CHANGES = (
    HostChange(
        KUBELET_FLAGS_ARE_ESCAPED,
        "kubelet",
        "pass each flag's value as it is, with its spaces, quotes and backslashes",
        _has_special_kubelet_flag,
    ),
    HostChange(
        ADMISSION_PLUGINS_ADD_UP,
        "kube-apiserver",
        "enable the admission plugin NodeRestriction besides those in extraArgs",
        _replaces_node_restriction,
    ),
    HostChange(
        HAPROXY_NAMES_DIFFER,
        "haproxy",
        "rename its frontend for HAProxy 3.3 and later, with only a reload",
        lambda _: True,
    ),
)
