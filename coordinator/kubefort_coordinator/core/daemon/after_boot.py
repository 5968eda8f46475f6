"""Let Kubernetes start first after a boot. This runs before the coordinator's imports, which take a CPU second."""

import contextlib
import http.client
import time
from http import HTTPStatus
from pathlib import Path

from kubefort.errors import KubefortError
from kubefort.model.hosts import coordinators
from kubefort.system import file_status, paths, startup, tls
from kubefort.system.sd_notify import notify

API_PORT = 6443
"""Importing it from kubefort.kubeadm would load all of cluster.yaml's model."""
INTERVAL_S = 0.5
TIMEOUT_S = 2.0


def wait_for_api(state_dir: Path, config: Path = paths.COORDINATORS, root: Path = Path("/")) -> None:
    """Wait until the host's API server is ready, but no longer than startup.WINDOW_S after the boot.

    Only one of several coordinators waits, because it cannot lead without etcd anyway.
    """
    if not startup.seconds_left(root):
        return
    serves_alone = any(file_status.exists(state_dir / file.name) for file in (paths.DATABASE, paths.FORCE_TAKEOVER))
    try:
        replicas = coordinators.load(config)
    except KubefortError:  # the election reports it
        return
    if serves_alone or replicas is None:
        return
    while startup.seconds_left(root) and not _is_ready(replicas.address):
        notify("READY=1", "WATCHDOG=1", "STATUS=waiting for this host's API server after the boot")
        time.sleep(INTERVAL_S)


def _is_ready(address: str) -> bool:
    """Return whether /readyz passes. A server that refuses anonymous requests counts as ready."""
    connection = http.client.HTTPSConnection(address, API_PORT, timeout=TIMEOUT_S, context=tls.unverified_context())
    with contextlib.closing(connection), contextlib.suppress(OSError, http.client.HTTPException):
        connection.request("GET", "/readyz")
        return connection.getresponse().status in (HTTPStatus.OK, HTTPStatus.UNAUTHORIZED)
    return False
