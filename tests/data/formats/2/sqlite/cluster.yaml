apiVersion: kubefort.dev/v1
kind: Cluster
complete: true
kubernetesVersion: v1.36.2
name: test
domain: cluster.local
endpoint: ''
vip:
  address: 192.0.2.250
  interface: ''
  vrid: 51
  intervalMs: 100
  transport: unicast
  mode: layer2
loadBalancer: none
loadBalancerPort: 8443
failover:
  moveAfterSeconds: 3
  resetAfterSeconds: 10
podSubnets:
- 10.244.0.0/16
serviceSubnets:
- 10.96.0.0/12
podNetwork: manifest
containerRuntime:
  source: auto
keyAlgorithm: ECDSA-P256
encryptionAtRest: false
certSans: []
components: {}
etcdSnapshots:
  intervalHours: 6
  retention: 12
  s3: null
  recipients: []
rebootSchedule:
  windows: []
  update: false
  maxUnavailable: 1
  deleteEmptydirData: false
  rebootTimeoutMinutes: 20
  gateCommand: []
  gateTimeoutMinutes: 10
  minHealthySeconds: 2
  ignoreGates: []
  ignoreWorkloads: []
  minPodUptimeSeconds: 30
certificateAuthorities: {}
externalEtcd: []
store: auto
files: []
registries: {}
proxy: null
kubelet:
  maxPods: 100
kubeletServingCertificates: verified
kubeProxy: {}
dns: coredns
etcdCertSans: []
trustedKeys: []
profile: none
profiling: true
addons:
- name: pod-network
  manifests:
  - stored:810c29cac5b33c40c172490726014d27
  wait: false
- name: greeting
  manifests:
  - stored:1a361f65d31ab93738dc985b21eedf54
serviceLoadBalancer: null
controlPlaneWorkloads: false
bgp: null
nodeCidrMaskSize:
  ipv4: 0
  ipv6: 0
fencing:
  enabled: false
  maxMissing: 1
deadHostSeconds: 3
podTunnel: auto
podMtu: 0
nodePools:
- name: batch
  labels:
    example.com/pool: batch
  kubelet:
    maxPods: 50
hosts:
- name: cp1
  role: control-plane
  address: 192.0.2.1
- name: w1
  role: worker
  address: 192.0.2.2
  labels:
    example.com/rack: a
- name: w2
  role: worker
  address: 192.0.2.3
  pool: batch
