"""Fill a cluster's etcd up to its quota."""

from __future__ import annotations

from tests.lab import Host

SMALL_QUOTA = {"etcd": {"extraArgs": {"quota-backend-bytes": str(64 << 20)}}}
"""The `components` of a cluster whose etcd fills quickly."""

_FILL = (
    "head -c 1000000 /dev/urandom | base64 -w0 | head -c 1000000 >/run/big; "
    "for n in $(seq 100); do ETCDCTL_API=3 etcdctl --endpoints=https://127.0.0.1:2379"
    " --cacert=/etc/kubernetes/pki/etcd/ca.crt --cert=/etc/kubernetes/pki/etcd/healthcheck-client.crt"
    " --key=/etc/kubernetes/pki/etcd/healthcheck-client.key put /filler </run/big || exit 0; done"
)


def fill(host: Host) -> None:
    """Write to etcd until it rejects a write."""
    host.run("sh", "-c", _FILL, timeout=600)


def freed(host: Host) -> bool:
    """Return whether the coordinator has reported that etcd was full, and that it has space again."""
    output = host.run("kfctl", "events")
    return "EtcdNoSpace" in output and "EtcdSpaceFreed" in output
