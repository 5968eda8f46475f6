"""What `kfctl doctor` says about a coordinator that is the cluster's only single point of failure. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterator

from kubefort.model.cluster import CONTROL_PLANE
from kubefort.model.overview import Overview

from kfctl.output.diagnosis import Finding, running
from kfctl.output.formatting import duration

_RETURN_TO_ETCD = ("store", "self-upgrade", "etcd-restore")


def single_coordinator(overview: Overview) -> Iterator[Finding]:
    """Warn if the control plane tolerates the loss of a host, but the coordinator does not."""
    planes = sum(host.role == CONTROL_PLANE and host.stage == "node" for host in overview.known_hosts)
    if overview.cluster is None or overview.store == "etcd" or planes < 3:
        return
    if overview.cluster.store == "etcd" and any(each.kind in _RETURN_TO_ETCD for each in running(overview)):
        return  # the operation that left etcd returns to it
    backup = overview.backup
    if backup is None:
        age = "it was never backed up"
        loss = "the CA that agents trust, the settings and the key to all etcd snapshots would be lost for good"
    else:
        age = f"its last backup is {duration(max(0.0, overview.time - backup.created))} old"
        since = ", ".join((*backup.missing_keys, *backup.changed))
        loss = "restoring the backup would undo all later changes and revocations" + (f" ({since})" if since else "")
    detail = (
        "if its host is lost, Kubernetes, the virtual IP and the agents keep running, but kfctl, joins, upgrades, "
        f"certificate renewal, etcd snapshots and etcd repairs stop; {loss}"
    )
    replicate = "kfctl coordinator store etcd    # runs a coordinator on every control-plane host"
    if overview.cluster.store == "etcd":
        replicate = (
            "kfctl coordinator store etcd    # automatic once all control-plane hosts are healthy on one version"
        )
    yield Finding(
        f"{planes} control-plane hosts depend on one coordinator at {overview.address}, and {age}",
        detail,
        f"{replicate}\nkfctl coordinator backup FILE    # keep FILE on another machine",
        severity="warning",
        reason="SingleCoordinator",
    )
