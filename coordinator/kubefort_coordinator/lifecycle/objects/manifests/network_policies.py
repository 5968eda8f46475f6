"""The enforcer of network policies. The flags are those of pkg/cmd/cmd.go in kubernetes-sigs/kube-network-policies."""

import copy
from collections.abc import Sequence

from kubefort.kubeadm.addresses import node_api, split_endpoint
from kubefort.model.document import Object
from kubefort.model.hosts.spec import Artifact
from kubefort.model.network.policies import IMAGE_NAME, QUEUE, WORKLOAD
from kubefort.model.settings.cluster import Cluster

from kubefort_coordinator.core.clients.kubernetes.shapes import (
    SYSTEM,
    account,
    binding,
    image,
    role,
    rule,
    service_account,
)

_READ = ("list", "watch")
EVERY_HOST: Object = {"nodeSelector": {"kubernetes.io/os": "linux"}, "tolerations": [{"operator": "Exists"}]}
"""The placement of the pods."""


def enforcer(cluster: Cluster, artifacts: Sequence[Artifact]) -> list[Object]:
    """Return the ServiceAccount, the RBAC objects and the DaemonSet."""
    rules = [rule(["namespaces", "pods"], _READ), rule(["networkpolicies"], _READ, group="networking.k8s.io")]
    return [
        service_account(WORKLOAD),
        role(WORKLOAD, rules),
        binding(WORKLOAD, WORKLOAD, [account(WORKLOAD)]),
        _daemon_set(cluster, image(artifacts, IMAGE_NAME)),
    ]


def _container(cluster: Cluster, image_reference: str) -> Object:
    api_host, api_port = split_endpoint(node_api(cluster, cluster.endpoint).removeprefix("https://"))
    return {
        "name": IMAGE_NAME,
        "image": image_reference,
        "imagePullPolicy": "IfNotPresent",
        # --fail-open keeps its default. Without it, the rules are deleted at every stop, and a crash while the API is
        # down cuts off each pod that a policy selects.
        "command": [
            "/bin/netpol",
            "--hostname-override=$(NODE_NAME)",
            f"--nfqueue-id={QUEUE}",
            # The metrics cannot be turned off. Port 0 takes none that a workload may need.
            "--metrics-bind-address=127.0.0.1:0",
        ],
        "env": [
            {"name": "NODE_NAME", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}},
            # Through the Service, it would have to wait for kube-proxy after a boot, or for a replacement of it.
            {"name": "KUBERNETES_SERVICE_HOST", "value": api_host},
            {"name": "KUBERNETES_SERVICE_PORT", "value": str(api_port)},
        ],
        # New connections wait for its verdict, so it needs a share of the CPU on a busy node.
        "resources": {"requests": {"cpu": "100m", "memory": "50Mi"}},
        "securityContext": {"privileged": True},
        # Through NRI, it learns a pod's address before the pod's containers start. It ignores a pod whose network
        # namespace it cannot see.
        "volumeMounts": [
            {"name": "nri", "mountPath": "/var/run/nri"},
            {"name": "netns", "mountPath": "/var/run/netns", "mountPropagation": "HostToContainer"},
        ],
    }


def _daemon_set(cluster: Cluster, image_reference: str) -> Object:
    labels = {"k8s-app": WORKLOAD}
    pod: Object = {
        "containers": [_container(cluster, image_reference)],
        "hostNetwork": True,
        **copy.deepcopy(EVERY_HOST),
        "priorityClassName": "system-node-critical",
        "serviceAccountName": WORKLOAD,
        # After SIGTERM it gives up the queue at once, and then sleeps for 5 s, during which all traffic passes.
        "terminationGracePeriodSeconds": 1,
        "volumes": [
            {"name": "nri", "hostPath": {"path": "/var/run/nri", "type": "DirectoryOrCreate"}},
            {"name": "netns", "hostPath": {"path": "/var/run/netns", "type": "DirectoryOrCreate"}},
        ],
    }
    return {
        "apiVersion": "apps/v1",
        "kind": "DaemonSet",
        "metadata": {"name": WORKLOAD, "namespace": SYSTEM, "labels": labels},
        "spec": {
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": pod},
            # The pod is Ready before it enforces. The pause also stops the rollout of a version that crashes.
            "minReadySeconds": 10,
            "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": "10%"}},
        },
    }
