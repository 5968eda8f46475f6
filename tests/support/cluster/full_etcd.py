"""Fill a cluster's etcd up to its quota."""

import json

from tests.lab import Host
from tests.support.cluster.operator import ADMIN, Operator

SMALL_QUOTA = {"etcd": {"extraArgs": {"quota-backend-bytes": str(48 << 20)}}}
"""The `components` of a cluster whose etcd fills quickly."""

_FILL = (
    "head -c 1000000 /dev/urandom | base64 -w0 | head -c 1000000 >/run/big; "
    "for n in $(seq 100); do ETCDCTL_API=3 etcdctl --endpoints=https://127.0.0.1:2379"
    " --cacert=/etc/kubernetes/pki/etcd/ca.crt --cert=/etc/kubernetes/pki/etcd/healthcheck-client.crt"
    " --key=/etc/kubernetes/pki/etcd/healthcheck-client.key put /filler </run/big || exit 0; done"
)

_WIDGETS = {
    "apiVersion": "apiextensions.k8s.io/v1",
    "kind": "CustomResourceDefinition",
    "metadata": {"name": "widgets.example.com"},
    "spec": {
        "group": "example.com",
        "scope": "Namespaced",
        "names": {"plural": "widgets", "kind": "Widget"},
        "versions": [
            {
                "name": "v1",
                "served": True,
                "storage": True,
                "schema": {"openAPIV3Schema": {"type": "object", "properties": {"data": {"type": "string"}}}},
            }
        ],
    },
}
_CREATE_WIDGETS = f"""
head -c 900000 /dev/urandom | base64 -w0 | head -c 900000 >/run/data
printf '{{"apiVersion":"example.com/v1","kind":"Widget","metadata":{{"generateName":"w-"}},"data":"%s"}}' \\
    "$(cat /run/data)" >/run/widget.json
for n in $(seq 200); do
    kubectl --kubeconfig={ADMIN} create --raw /apis/example.com/v1/namespaces/default/widgets -f /run/widget.json \\
        2>&1 >/dev/null | grep 'space exceeded' && exit 0
done
exit 1
"""


def fill_with_custom_resources(operator: Operator) -> None:
    """Create objects of 900 kB and the kind example.com/widgets, until etcd rejects one."""
    manifest = json.dumps(_WIDGETS).encode()
    operator.retry("the definition", lambda: operator.kubectl("apply", "-f", "-", stdin=manifest), 60)
    operator.kubectl("wait", "--for=condition=Established", "crd/widgets.example.com")
    operator.first.run("sh", "-c", _CREATE_WIDGETS, timeout=400)


def fill(host: Host) -> None:
    """Write to etcd until it rejects a write."""
    host.run("sh", "-c", _FILL, timeout=600)


def freed(host: Host) -> bool:
    """Return whether the coordinator has reported that etcd was full, and that it has space again."""
    output = host.run("kfctl", "events")
    return "EtcdNoSpace" in output and "EtcdSpaceFreed" in output
