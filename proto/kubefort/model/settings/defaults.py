"""The versions of Kubefort's defaults. A new version of Kubefort changes no running cluster by itself.

A cluster keeps the version with which it was created, so an omitted setting never gets a default that is newer.
A host has a version too, which decides its flags and files. It gets the newest one in its next rollout, or at once if
that changes nothing on the host.
"""

from collections.abc import Callable
from typing import NamedTuple

from kubefort.model.settings.cluster import Cluster, flag_values

FIRST = 1
"""The version of Kubefort 0.1.0, which recorded none. A cluster that kubeadm has built also starts with it."""
CURRENT = 2

ADMISSION_PLUGINS_ADD_UP = 2
"""From this version on, `enable-admission-plugins` in `extraArgs` adds to Kubefort's own plugins."""

NEWER_SETTINGS = {"store": FIRST, "deadHostSeconds": FIRST, "networkPolicies": 2}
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


HOST_CHANGES = (
    HostChange(
        ADMISSION_PLUGINS_ADD_UP,
        "kube-apiserver",
        "enable the admission plugin NodeRestriction besides those in extraArgs",
        _replaces_node_restriction,
    ),
)
