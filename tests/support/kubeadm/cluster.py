"""Build a cluster with kubeadm for comparison, on the same hosts and with the same kind of pod network."""

import secrets
from dataclasses import dataclass

from kubefort.model.versions import parse, rules
from kubefort_coordinator.lifecycle.objects.manifests.coredns import corefile

from tests.lab import Host, bundle, each
from tests.support.kubeadm import keepalived

SOCKET = "unix:///run/containerd/containerd.sock"
CONTAINERD = """version = 2
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "{pause}"
  restrict_oom_score_adj = true
[plugins."io.containerd.grpc.v1.cri".cni]
  bin_dir = "/usr/lib/cni"
"""
# The boot order and restart policy match the kubernetes.io packages.
KUBELET = """[Unit]
Wants=network-online.target
After=network-online.target
[Service]
Environment="BOOTSTRAP=--bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf"
Environment="CONFIG=--kubeconfig=/etc/kubernetes/kubelet.conf --config=/var/lib/kubelet/config.yaml"
EnvironmentFile=-/var/lib/kubelet/kubeadm-flags.env
ExecStart=/usr/local/bin/kubelet $BOOTSTRAP $CONFIG $KUBELET_KUBEADM_ARGS
Restart=always
StartLimitInterval=0
RestartSec=10
[Install]
WantedBy=multi-user.target
"""
NETWORK = """[Unit]
After=network.target
[Service]
Type=oneshot
{commands}
[Install]
WantedBy=multi-user.target
"""
CNI = """{{"cniVersion": "0.3.1", "name": "peer", "plugins": [
 {{"type": "bridge", "bridge": "cni0", "isGateway": true, "ipMasq": false, "hairpinMode": true,
  "ipam": {{"type": "host-local", "ranges": [[{{"subnet": "{subnet}"}}]], "routes": [{{"dst": "0.0.0.0/0"}}]}}}},
 {{"type": "portmap", "capabilities": {{"portMappings": true}}}}]}}
"""
# kubeadm's defaults, except for what lab hosts require (cgroup v1, no conntrack sysctls).
CONFIG = """apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
bootstrapTokens: [{{token: {token}}}]
certificateKey: {key}
localAPIEndpoint: {{advertiseAddress: {address}}}
nodeRegistration: {{criSocket: "{socket}", ignorePreflightErrors: [SystemVerification]}}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: {version}
controlPlaneEndpoint: "{endpoint}:6443"
networking: {{podSubnet: 10.244.0.0/16}}
etcd: {{local: {{imageTag: "{etcd}"}}}}
dns: {{imageTag: "{coredns}"}}
---
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
failCgroupV1: false
cgroupDriver: cgroupfs
---
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
mode: iptables
conntrack: {{maxPerCore: 0, min: 0, tcpEstablishedTimeout: 0s, tcpCloseWaitTimeout: 0s}}
"""


@dataclass(frozen=True)
class KubeadmCluster:
    """A kubeadm cluster on lab hosts. `prepare` does the work of the distribution's packages and the operator.

    Attributes:
        vip: The API address, held by keepalived. If empty, the first host's address is used.
        settings: More lines for the ClusterConfiguration.
    """

    control_planes: list[Host]
    workers: list[Host]
    version: str
    vip: str = ""
    settings: str = ""

    @property
    def hosts(self) -> list[Host]:
        return [*self.control_planes, *self.workers]

    @property
    def images(self) -> dict[str, str]:
        """Return image references by name."""
        return bundle.references(self.version)

    def subnet(self, host: Host) -> str:
        return f"10.244.{self.hosts.index(host)}.0/24"

    def prepare(self) -> None:
        """Set up the runtime, the kubelet unit, sysctls, the pod network and routes. Benchmarks do not time this."""
        each(self.prepare_host, self.hosts)

    def prepare_host(self, host: Host) -> None:
        host.write("/etc/containerd/config.toml", CONTAINERD.format(pause=self.images["pause"]))
        host.run("systemctl", "restart", "containerd")
        host.write("/etc/systemd/system/kubelet.service", KUBELET)
        host.run("systemctl", "daemon-reload")
        host.run("systemctl", "enable", "kubelet")
        host.write("/etc/cni/net.d/10-peer.conflist", CNI.format(subnet=self.subnet(host)))
        for command in self._network_commands(host):
            host.run(*command.split())

    def _network_commands(self, host: Host) -> list[str]:
        routes = (f"ip route replace {self.subnet(other)} via {other.address}" for other in self.hosts if other != host)
        return ["sysctl -w net.ipv4.ip_forward=1 net.bridge.bridge-nf-call-iptables=1", *routes]

    def keep_network(self, host: Host) -> None:
        """Restore the pod network's sysctls and routes at every boot, as a host's own network settings would."""
        commands = "\n".join(f"ExecStart={command}" for command in self._network_commands(host))
        host.write("/etc/systemd/system/pod-network.service", NETWORK.format(commands=commands))
        host.run("systemctl", "enable", "pod-network")

    def build(self) -> None:
        """Run `kubeadm init`, then join control planes one at a time (as kubeadm advises) and workers concurrently."""
        first = self.control_planes[0]
        token = f"{secrets.token_hex(3)}.{secrets.token_hex(8)}"
        key = secrets.token_hex(32)
        endpoint = self.vip or first.address
        if self.vip:
            keepalived.start(first, self.vip, first=True)
        tags = {name: self.images[name].rpartition(":")[2] for name in ("etcd", "coredns")}
        config = CONFIG.format(
            socket=SOCKET, token=token, key=key, address=first.address, endpoint=endpoint, version=self.version, **tags
        )
        config = config.replace("kubeadm.k8s.io/v1beta4", rules(parse(self.version)).config_api)
        if not rules(parse(self.version)).fail_cgroup_v1:
            config = config.replace("failCgroupV1: false\n", "")
        config = config.replace("kind: ClusterConfiguration\n", f"kind: ClusterConfiguration\n{self.settings}")
        first.write("/root/kubeadm.yaml", config)
        init = ("kubeadm", "init", "--config=/root/kubeadm.yaml", "--upload-certs", "--skip-phases=addon/coredns")
        first.run(*init, timeout=600)
        self._install_coredns(first)
        join = (
            *("kubeadm", "join", f"{endpoint}:6443", f"--token={token}", f"--cri-socket={SOCKET}"),
            *("--discovery-token-unsafe-skip-ca-verification", "--ignore-preflight-errors=SystemVerification"),
        )

        def control_planes(_: Host) -> None:
            for host in self.control_planes[1:]:
                own = (f"--apiserver-advertise-address={host.address}", f"--certificate-key={key}")
                host.run(*join, "--control-plane", *own, timeout=600)
                if self.vip:
                    keepalived.start(host, self.vip, first=False)

        def start(host: Host) -> None:
            control_planes(host) if host == first else host.run(*join, timeout=600)

        each(start, [first, *self.workers])

    def _install_coredns(self, host: Host) -> None:
        """Install CoreDNS with a Corefile that the bundle's CoreDNS accepts; kubeadm's own may be too new for it.

        kubeadm overwrites a default Corefile, at init and at every upgrade, and keeps an edited one.
        """
        default = corefile("cluster.local", rules(parse(self.version)), self.images["coredns"])
        edited = default.replace("    errors\n", "    errors\n    bufsize 1232\n")
        create = ("create", "configmap", "coredns", "--namespace=kube-system", f"--from-literal=Corefile={edited}")
        host.run("kubectl", "--kubeconfig=/etc/kubernetes/admin.conf", *create)
        host.run("kubeadm", "init", "phase", "addon", "coredns", "--config=/root/kubeadm.yaml", timeout=120)
