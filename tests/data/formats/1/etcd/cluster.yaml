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
podNetworkManifests:
- stored:a81daf1289d1982ac32b4b45a410318d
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
- name: greeting
  manifests:
  - stored:4c3ca86c88fdfe038592a1b0e5938503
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
hosts:
- name: cp1
  role: control-plane
  address: 192.0.2.1
- name: cp2
  role: control-plane
  address: 192.0.2.2
- name: cp3
  role: control-plane
  address: 192.0.2.3
- name: w1
  role: worker
  address: 192.0.2.4
  labels:
    example.com/rack: a
- name: w2
  role: worker
  address: 192.0.2.5
