"""Run a real etcd, API server, controller manager and scheduler, with certificates from the coordinator's CAs.

They listen on their usual ports, so the caller must be in a network namespace of its own.
"""

import asyncio
import json
import ssl
from pathlib import Path

from kubefort.pki import identity
from kubefort.pki.ca import CertificateAuthority

from tests.bench.rollouts.api import URL, Api
from tests.bench.rollouts.scenario import CONTROL_PLANE
from tests.support.servers.processes import Process

NETWORK = "192.0.2.0/24"
ADDRESS = "192.0.2.1"
COORDINATOR_USER = "kubefort-coordinator"
CONTROLLERS = (
    "daemonset",
    "deployment",
    "disruption",
    "endpointslice",
    "garbagecollector",
    "job",
    "nodelifecycle",
    "persistentvolume-binder",
    "podgc",
    "replicaset",
    "serviceaccount",
    "statefulset",
    "taint-eviction-controller",
)
_AUDIT_POLICY = {
    "apiVersion": "audit.k8s.io/v1",
    "kind": "Policy",
    "omitStages": ["RequestReceived"],
    "rules": [
        {
            "level": "Request",
            "users": [COORDINATOR_USER],
            "verbs": ["create", "delete"],
            "resources": [{"group": "", "resources": ["pods", "pods/eviction"]}],
        }
    ],
}


class ControlPlane:
    """The four processes. Their data and keys are in `directory`, and their logs in `logs`."""

    def __init__(self, directory: Path, logs: Path, binaries: Path) -> None:
        self.audit_log = logs / "audit.log"
        self._directory = directory
        self._logs = logs
        self._binaries = binaries
        self._processes: list[Process] = []

    async def start(self, kubernetes_ca: CertificateAuthority, etcd_ca: CertificateAuthority) -> None:
        """Start the processes, and return when the API server is ready."""
        self._ca = kubernetes_ca
        (self._directory / "ca.crt").write_text(kubernetes_ca.certificate)
        (self._directory / "etcd-ca.crt").write_text(etcd_ca.certificate)
        self._issue(etcd_ca, "etcd")
        self._issue(kubernetes_ca, "server")
        self._start_etcd()
        self._start_api_server()
        api = self.client("system:probe")
        while not await api.is_ready():
            self.require_running()
            await asyncio.sleep(0.3)
        self._start_controller_manager()
        self._start_scheduler()

    def stop(self) -> None:
        for process in self._processes:
            process.kill()

    def require_running(self) -> None:
        for process in self._processes:
            assert process.running, f"a component of the control plane has exited:\n{process.log}"

    def client(self, user: str) -> Api:
        """Return a client with all permissions."""
        tls = ssl.create_default_context(cadata=self._ca.certificate)
        tls.load_cert_chain(*self._issue(self._ca, user))
        return Api(tls)

    def server_tls(self) -> ssl.SSLContext:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(self._directory / "server.crt", self._directory / "server.key")
        return tls

    def _issue(self, ca: CertificateAuthority, name: str) -> tuple[Path, Path]:
        key = identity.new_key()
        request = identity.new_csr(key, name)
        addresses = (ADDRESS, "127.0.0.1")
        certificate = ca.sign(request, name, ("system:masters",), usages=("client", "server"), ip_addresses=addresses)
        certificate_file = self._directory / f"{name}.crt"
        key_file = self._directory / f"{name}.key"
        certificate_file.write_text(certificate)
        key_file.write_text(key)
        return certificate_file, key_file

    def _write(self, name: str, content: object) -> Path:
        path = self._directory / name
        path.write_text(json.dumps(content))
        return path

    def _kubeconfig(self, user: str) -> Path:
        certificate, key = self._issue(self._ca, user)
        cluster = {"server": URL, "certificate-authority": str(self._directory / "ca.crt")}
        kubeconfig = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "bench", "cluster": cluster}],
            "users": [{"name": user, "user": {"client-certificate": str(certificate), "client-key": str(key)}}],
            "contexts": [{"name": "bench", "context": {"cluster": "bench", "user": user}}],
            "current-context": "bench",
        }
        return self._write(f"{user}.conf", kubeconfig)

    def _run(self, binary: str, *flags: str) -> None:
        # Many clusters share few cores, so spend memory to save the time of garbage collection.
        environment = ("env", "GOGC=300", "GOMAXPROCS=2")
        log = self._logs / f"{binary}.log"
        self._processes.append(Process(log, *environment, str(self._binaries / binary), *flags))

    def _start_etcd(self) -> None:
        directory = self._directory
        self._run(
            "etcd",
            f"--name={CONTROL_PLANE}",
            f"--data-dir={directory}/etcd",
            f"--listen-client-urls=https://{ADDRESS}:2379",
            f"--advertise-client-urls=https://{ADDRESS}:2379",
            f"--listen-peer-urls=https://{ADDRESS}:2380",
            f"--initial-advertise-peer-urls=https://{ADDRESS}:2380",
            f"--initial-cluster={CONTROL_PLANE}=https://{ADDRESS}:2380",
            f"--trusted-ca-file={directory}/etcd-ca.crt",
            f"--cert-file={directory}/etcd.crt",
            f"--key-file={directory}/etcd.key",
            f"--peer-cert-file={directory}/etcd.crt",
            f"--peer-key-file={directory}/etcd.key",
            "--unsafe-no-fsync",
        )

    def _start_api_server(self) -> None:
        directory = self._directory
        self._run(
            "kube-apiserver",
            f"--advertise-address={ADDRESS}",
            f"--etcd-servers=https://{ADDRESS}:2379",
            f"--etcd-cafile={directory}/etcd-ca.crt",
            f"--etcd-certfile={directory}/etcd.crt",
            f"--etcd-keyfile={directory}/etcd.key",
            f"--client-ca-file={directory}/ca.crt",
            f"--tls-cert-file={directory}/server.crt",
            f"--tls-private-key-file={directory}/server.key",
            "--service-account-issuer=https://kubernetes.default.svc.cluster.local",
            f"--service-account-key-file={directory}/server.crt",
            f"--service-account-signing-key-file={directory}/server.key",
            "--service-cluster-ip-range=10.96.0.0/12",
            "--authorization-mode=Node,RBAC",
            "--allow-privileged=true",
            "--kubelet-preferred-address-types=InternalIP",
            "--enable-priority-and-fairness=false",
            f"--audit-policy-file={self._write('audit-policy.json', _AUDIT_POLICY)}",
            f"--audit-log-path={self.audit_log}",
        )

    def _start_controller_manager(self) -> None:
        self._run(
            "kube-controller-manager",
            f"--kubeconfig={self._kubeconfig('system:kube-controller-manager')}",
            f"--controllers={','.join(CONTROLLERS)}",
            "--leader-elect=false",
            "--secure-port=0",
            "--kube-api-qps=200",
            "--kube-api-burst=200",
            "--node-monitor-period=1s",
            "--node-monitor-grace-period=2h",  # the simulated kubelets send no heartbeats
            "--pvclaimbinder-sync-period=2s",
        )

    def _start_scheduler(self) -> None:
        configuration = {
            "apiVersion": "kubescheduler.config.k8s.io/v1",
            "kind": "KubeSchedulerConfiguration",
            "clientConnection": {"kubeconfig": str(self._kubeconfig("system:kube-scheduler"))},
            "leaderElection": {"leaderElect": False},
            "podMaxBackoffSeconds": 1,
        }
        self._run("kube-scheduler", f"--config={self._write('scheduler.json', configuration)}", "--secure-port=0")
