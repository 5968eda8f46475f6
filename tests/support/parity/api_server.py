"""Run a real kube-apiserver and etcd on loopback, to test Kubefort's objects against the API."""

import contextlib
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient

from tests.lab.artifacts import fetch_binaries
from tests.support.servers.ca import CertificateAuthority
from tests.support.servers.processes import etcd_argv, eventually, free_ports, run_process

SECONDS_PER_REQUEST = 30.0


@dataclass(frozen=True)
class ApiServer:
    """A running API server: its URL, its CA, an admin client (system:masters), and its command line."""

    url: str
    ca: CertificateAuthority
    client: KubernetesClient
    etcd_url: str
    argv: Sequence[str]

    def client_of(self, common_name: str, organization: str, *servers: str) -> KubernetesClient:
        pair = self.ca.issue(common_name, organization)
        return KubernetesClient(
            servers or (self.url,), self.ca.certificate, pair.certificate, pair.key, SECONDS_PER_REQUEST
        )


@contextlib.asynccontextmanager
async def api_server(
    directory: Path, version: str, *flags: str, client_ca: str = "", environment: Sequence[tuple[str, str]] = ()
) -> AsyncIterator[ApiServer]:
    """Run a kube-apiserver of this version for the duration of the block. It also trusts `client_ca` (PEM)."""
    binaries = fetch_binaries(version)
    ca = CertificateAuthority("kubernetes")
    (directory / "ca.crt").write_bytes(ca.certificate + client_ca.encode())
    ca.issue("etcd").write(directory, "etcd")
    ca.issue("kube-apiserver").write(directory, "server")
    ca.issue("sa").write(directory, "sa")
    client_port, peer_port, port = free_ports(3)
    etcd = etcd_argv(
        binaries / "etcd", "e", directory, client_port, peer_port, f"e=https://127.0.0.1:{peer_port}", "new"
    )
    argv = [
        "env",
        *(f"{name}={value}" for name, value in environment),
        str(binaries / "kube-apiserver"),
        "--bind-address=127.0.0.1",
        f"--secure-port={port}",
        f"--etcd-servers=https://127.0.0.1:{client_port}",
        f"--etcd-cafile={directory}/ca.crt",
        f"--etcd-certfile={directory}/etcd.crt",
        f"--etcd-keyfile={directory}/etcd.key",
        f"--client-ca-file={directory}/ca.crt",
        f"--tls-cert-file={directory}/server.crt",
        f"--tls-private-key-file={directory}/server.key",
        "--service-account-issuer=https://kubernetes.default.svc.cluster.local",
        f"--service-account-key-file={directory}/sa.key",
        f"--service-account-signing-key-file={directory}/sa.key",
        "--service-cluster-ip-range=10.96.0.0/12",
        "--authorization-mode=Node,RBAC",
        "--allow-privileged=true",
        "--enable-bootstrap-token-auth",
        "--endpoint-reconciler-type=none",
        *flags,
    ]
    user = ca.issue("kubefort", "system:masters")
    url = f"https://127.0.0.1:{port}"
    client = KubernetesClient([url], ca.certificate, user.certificate, user.key, SECONDS_PER_REQUEST)
    with (
        run_process(directory / "etcd.log", *etcd) as database,
        run_process(directory / "apiserver.log", *argv) as server,
    ):

        async def ready() -> None:
            ok, why = await client.ready()
            assert ok, why
            assert await client.get("Namespace", "default"), "the server creates this namespace after it is ready"

        await eventually(ready, database, server)
        yield ApiServer(url, ca, client, f"https://127.0.0.1:{client_port}", argv)
