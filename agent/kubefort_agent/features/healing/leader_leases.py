"""Release the Lease of a controller manager or scheduler that died with this host's previous boot.

Kubernetes would wait 15 seconds for it, in which no Service gets its pods' new addresses. The proof needs no clock:

1. While the local process says that it leads, the Lease's holder is recorded together with the boot's ID.
2. In a boot with another ID, that process is gone. No other has its identity, which ends with a random UUID.
3. The write names the resourceVersion in which the holder was read, so it fails if anyone has taken the Lease since.
"""

import contextlib
import http.client
import json
import socket
import ssl
from http import HTTPStatus

from kubefort.errors import MALFORMED
from kubefort.kubeadm.addresses import host_port
from kubefort.model.document import Object
from kubefort.model.hosts.spec import NodeSpec
from kubefort.system import files, paths, startup, tls

from kubefort_agent.core.components.probes import health_address
from kubefort_agent.core.reconcile.report import is_paused
from kubefort_agent.core.resources.kubeconfig import parse_kubeconfig
from kubefort_agent.core.watchers.probes import MAX_METRICS_BYTES
from kubefort_agent.core.watchers.watcher import HostWatcher, Scope
from kubefort_agent.system import boot

COMPONENTS = ("kube-controller-manager", "kube-scheduler")
"""Each has a Lease of its own name."""
INTERVAL_S = 15.0
BOOT_INTERVAL_S = 1.0
TIMEOUT_S = 3.0
MAX_LEASE_BYTES = 1 << 20

_LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases"


class LeaderLeaseWatcher(HostWatcher):
    """Only saves time, so it reports no failure. The probes report a component that does not answer."""

    name = "leader-leases"
    interval_s = INTERVAL_S
    repairs = True

    def __init__(self, scope: Scope) -> None:
        super().__init__(scope)
        self._boot_id = boot.boot_id(self._host.root)
        self._api: http.client.HTTPSConnection | None = None

    def is_needed(self, spec: NodeSpec) -> bool:
        return spec.serves_api and spec.reaches("node") and bool(self._boot_id)

    async def check(self) -> None:
        spec = self._spec_to_heal()
        self.interval_s = BOOT_INTERVAL_S if startup.seconds_left(self._host.root) else INTERVAL_S
        if spec is None or not self.is_needed(spec) or is_paused(spec):
            self._disconnect()
            return
        try:
            for component in COMPONENTS:
                self._follow(spec, component)
        except ConnectionRefusedError:
            # Keep the TLS context, which takes longer to load than an attempt, unless the host has another address.
            if self._api is not None and self._api.host != spec.node.address:
                self._disconnect()
        except (OSError, http.client.HTTPException, *MALFORMED):
            self._disconnect()

    def _follow(self, spec: NodeSpec, component: str) -> None:
        """Release the component's Lease if its holder is from an earlier boot, or record a holder on this host."""
        lease = self._request(spec, "GET", component)
        if lease is None:
            return
        holder = lease["spec"].get("holderIdentity") or ""
        record = self._host.path(paths.HELD_LEASES / component)
        recorded_boot_id, _, recorded_holder = files.text_or_empty(record).partition(" ")
        if holder and holder == recorded_holder:
            if recorded_boot_id != self._boot_id and self._release(spec, component, lease):
                files.remove(record)
        # Two hosts can have the same hostname, so the name only saves asking the local process.
        elif holder.startswith(f"{socket.gethostname()}_") and self._leads(spec, component):
            files.write(record, f"{self._boot_id} {holder}")

    def _release(self, spec: NodeSpec, component: str, lease: Object) -> bool:
        """Empty the holder, as a leader does that stops on purpose. Return whether the Lease was still unchanged."""
        released = {**lease, "spec": {**lease["spec"], "holderIdentity": ""}}
        if self._request(spec, "PUT", component, released) is None:
            return False
        self._report.event("LeaseReleased", f"released the Lease of {component}, which this host held before its boot")
        return True

    def _leads(self, spec: NodeSpec, component: str) -> bool:
        """Return whether the local process says that it holds the Lease."""
        context = self._with_credentials(tls.unverified_context())
        connection = http.client.HTTPSConnection(health_address(component, spec), timeout=TIMEOUT_S, context=context)
        with contextlib.closing(connection), contextlib.suppress(OSError, http.client.HTTPException):
            connection.request("GET", "/metrics")
            metrics = connection.getresponse().read(MAX_METRICS_BYTES)
            return f'\nleader_election_master_status{{name="{component}"}} 1\n'.encode() in metrics
        return False

    def _request(self, spec: NodeSpec, method: str, component: str, lease: Object | None = None) -> Object | None:
        """Send a request for a Lease to the local API server. Return the Lease, or None if the server refuses."""
        if self._api is None:
            context = self._with_credentials(tls.client_context(self._host.path(paths.PKI / "ca.crt")))
            self._api = http.client.HTTPSConnection(host_port(spec.node.address), timeout=TIMEOUT_S, context=context)
        body = None if lease is None else json.dumps(lease)
        try:
            self._api.request(method, f"{_LEASES}/{component}", body, {"Content-Type": "application/json"})
            response = self._api.getresponse()
            content = response.read(MAX_LEASE_BYTES)
        except OSError:
            self._api.close()  # the next request connects again
            raise
        if response.status == HTTPStatus.UNAUTHORIZED:  # the certificate may have been renewed
            self._disconnect()
        return dict(json.loads(content)) if response.status == HTTPStatus.OK else None

    def _with_credentials(self, context: ssl.SSLContext) -> ssl.SSLContext:
        admin = parse_kubeconfig(self._host.path(paths.KUBERNETES / "admin.conf").read_bytes())
        tls.load_client_certificate(context, admin.certificate, admin.key)
        return context

    def _disconnect(self) -> None:
        if self._api is not None:
            self._api.close()
            self._api = None
