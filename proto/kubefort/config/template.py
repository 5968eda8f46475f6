"""The commented cluster.yaml with every default, printed by `kfctl config print-defaults`."""

DEFAULTS = """\
# Kubefort cluster.yaml. Every value shown is the default, so you can omit any setting that you do not change.
apiVersion: kubefort.dev/v1
kind: Cluster

# Kubernetes version, such as v1.36.2. If empty, the newest available bundle is used.
# Versions 1.20 to 1.37 are supported; newer versions are accepted with a warning.
kubernetesVersion: ""

# Cluster name in kubeconfigs, and the DNS domain of Services.
name: kubernetes
domain: cluster.local

# Control-plane endpoint (host:port). Set it if your own load balancer or DNS name points to the API servers.
# If empty, the virtual IP is used, or the first control-plane host if there is no virtual IP.
endpoint: ""

# Virtual IP, held by one healthy control-plane host at a time (VRRP).
vip: null
# vip:
#   address: 10.0.0.100
#   interface: ""        # if empty, the interface whose subnet contains the address
#   vrid: 51             # 1 to 255, unique in the network
#   intervalMs: 100      # advertisement interval; a multiple of 10
#   transport: unicast   # or multicast

# Load balancer in front of the API servers:
#   none            clients reach one API server through the virtual IP
#   haproxy, nginx  runs on every control-plane host and listens on loadBalancerPort
#   local           haproxy runs on each worker's loopback address; needs no virtual IP
#   external        your own load balancer, at endpoint
loadBalancer: none
loadBalancerPort: 8443

# How long a server may leave health checks unanswered before new connections go to a server that answers, and before
# its open connections are reset. A refused connection or a failed host is acted on at once.
failover: {moveAfterSeconds: 3, resetAfterSeconds: 10}

# Addresses for Services of type LoadBalancer: unused addresses in the network of the nodes.
serviceLoadBalancer: null
# serviceLoadBalancer:
#   addresses: [10.0.0.200-10.0.0.220]    # ranges, CIDRs or single addresses
#   interface: ""                         # if empty, the interface whose subnet contains the address
#   vrid: 52                              # 1 to 255, unique in the network
#   loadBalancerClass: kubefort.io/vrrp
#   requireClass: false                   # if true, Services without a class are left to another load balancer
#   nodeGraceSeconds: 60                  # how long a node that is not Ready keeps its addresses

# Pod and Service subnets: one each, or one IPv4 and one IPv6. Each host gets a /24 (IPv6: /64) of the pod subnet.
podSubnets: [10.244.0.0/16]
serviceSubnets: [10.96.0.0/12]

# Pod network:
#   routed    host routes; all hosts must be in the same subnet
#   manifest  a network plugin from addons, or from the files in podNetworkManifests
#   external  install a network plugin yourself; nodes are not Ready until you do
podNetwork: routed
podNetworkManifests: []

# Manifests and Helm charts to install, in order. `kfctl apply` removes an add-on that you delete from the list.
addons: []
# addons:
#   - name: storage
#     manifests: [local-path-storage.yaml]
#   - name: metrics-server
#     namespace: kube-system
#     chart: {repository: https://kubernetes-sigs.github.io/metrics-server, name: metrics-server, version: 3.13.0}
#     values: {replicas: 2}

# Source of containerd, runc and the CNI plugins:
#   auto    a host keeps its own, and gets the ones that it lacks from the bundle
#   bundle  every host uses the bundle's containerd and runc
#   host    you install them on every host
containerRuntime: {source: auto}

# Algorithm of all private keys: ECDSA-P256, ECDSA-P384, RSA-2048, RSA-3072 or RSA-4096.
keyAlgorithm: ECDSA-P256

# Your own CAs (kubernetes, etcd, front-proxy), as files on the coordinator host. A CA without keyFile is an
# external CA: you sign the CSRs that `kfctl certs csr` exports.
certificateAuthorities: {}
# certificateAuthorities:
#   kubernetes: {certFile: /root/ca.crt}

# Client URLs of an external etcd cluster, used instead of stacked etcd. Requires certificateAuthorities.etcd.
externalEtcd: []
# externalEtcd: ["https://10.0.0.21:2379", "https://10.0.0.22:2379", "https://10.0.0.23:2379"]

# Store for the coordinator state:
#   sqlite  a database on the coordinator host
#   etcd    every control-plane host (at least 3) runs a coordinator, and they elect a leader
store: sqlite

# Encrypt Secrets before they are written to etcd. The key is in the coordinator backup. Cannot be changed later.
encryptionAtRest: true

# Serve /debug/pprof from the API server, the controller manager and the scheduler.
profiling: false

# Security profile: none, or cis to meet the CIS Kubernetes Benchmark (audit log, Pod Security admission and more).
profile: none

# Scheduled etcd snapshots (intervalHours: 0 disables them). Each snapshot is verified by a test restore. The
# coordinator and every control-plane host keep the newest `retention` of them, encrypted.
etcdSnapshots: {intervalHours: 6, retention: 12, s3: null}
# etcdSnapshots:
#   s3: {bucket: backups, endpoint: "https://s3.amazonaws.com", region: "", prefix: ""}   # also upload to S3

# Reboot the hosts that require it in these maintenance windows, such as "Sat,Sun 02:00-05:00", in the coordinator's
# time zone. With `update`, each host's packages are updated first.
rebootSchedule: {windows: [], update: false, maxUnavailable: 1, deleteEmptydirData: false, rebootTimeoutMinutes: 20}

# Extra Subject Alternative Names (DNS names or IP addresses) for the API server certificates.
certSans: []

# The same for etcd's server and peer certificates.
etcdCertSans: []

# Public keys in PEM. If there are any, bundles and self-upgrade packages must be signed with one of them.
trustedKeys: []

# Any KubeletConfiguration field. null removes a default. Kubefort's defaults add graceful node shutdown and a
# reservation for the system that depends on the size of the host.
kubelet: {}
# kubelet:
#   maxPods: 200
#   failSwapOn: false              # keep the hosts' swap

# Serving certificates of the kubelets:
#   verified   signed by the cluster CA, and verified by the API servers
#   signed     signed by the cluster CA, but not verified
#   unmanaged  each kubelet provides its own, as with kubeadm
kubeletServingCertificates: verified

# Any KubeProxyConfiguration field.
kubeProxy: {}
# kubeProxy:
#   mode: iptables                 # or nftables, ipvs; none if the pod network replaces kube-proxy

# Cluster DNS: coredns, or none if you install your own.
dns: coredns

# Settings per component: etcd, kube-apiserver, kube-controller-manager, kube-scheduler, kube-proxy, kubelet, coredns,
# haproxy, nginx.
components: {}
# components:
#   kube-apiserver:
#     runMode: static-pod          # or systemd, docker; not for kubelet and coredns
#     extraArgs: {audit-log-maxage: "30"}   # a list repeats a flag; null removes a default flag
#     extraEnvs: {GOGC: "50"}
#     extraVolumes:
#       - {name: audit, hostPath: /var/log/kubernetes, mountPath: /var/log/kubernetes, readOnly: false}
#     patch: {}                    # merged into the manifest

# Files for the hosts. Each is mounted into the components whose extraArgs contain its path.
files: []
# files:
#   - {path: /etc/kubernetes/audit-policy.yaml, source: audit-policy.yaml}   # source is relative to cluster.yaml

# Mirrors, credentials and CAs of image registries, by host.
registries: {}
# registries:
#   docker.io: {mirrors: ["https://mirror.example.org"]}
#   mirror.example.org: {username: puller, passwordFile: mirror-password, caFile: mirror-ca.crt}

# HTTP proxy for image pulls. The cluster's own addresses are added to noProxy.
proxy: null
# proxy: {httpsProxy: "http://proxy.example.org:3128", noProxy: [.example.org]}

# Hosts that `kfctl init` waits for. If empty, it sets up only the first host, and others join later with tokens.
hosts: []
# hosts:
#   - name: cp1                    # the host name
#     role: control-plane          # or worker
#     address: 10.0.0.1            # if empty, detected on the host
#     labels: {}
#     taints: []                   # - {key: dedicated, value: db, effect: NoSchedule}
#     runModes: {}                 # per-host override of components.*.runMode, such as {etcd: docker}
#     kubelet: {}                  # per-host override of kubelet
#     kubeletExtraArgs: {}         # per-host override of components.kubelet.extraArgs
"""
