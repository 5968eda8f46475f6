apiVersion: kubefort.dev/v1
kind: Cluster
complete: true
kubernetesVersion: v1.36.2
name: test
vip:
  address: 192.0.2.250
podNetwork: manifest
encryptionAtRest: false
files: []
kubelet:
  maxPods: 100
profiling: true
addons:
- name: pod-network
  manifests:
  - stored:ba5dde8fa31251b3d78fa663c2a77735
  wait: false
- name: greeting
  manifests:
  - stored:73e3442218b0d503e6dd485af0ff8408
nodePools:
- name: batch
  labels:
    example.com/pool: batch
  kubelet:
    maxPods: 50
sysctls:
  vm.max_map_count: '262144'
kernelModules:
- nbd
denyExternalIPs: false
networkPolicies: unmanaged
patches:
  check: false
  delayHours: 48
  windows:
  - Sun 02:00-05:00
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
  pool: batch
