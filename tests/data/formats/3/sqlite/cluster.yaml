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
  - stored:494a01b8920e760359ed2b761114418b
  wait: false
- name: greeting
  manifests:
  - stored:9de59fb41d2d8904b3370289f1bd35cc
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
- name: w1
  role: worker
  address: 192.0.2.2
  labels:
    example.com/rack: a
- name: w2
  role: worker
  address: 192.0.2.3
  pool: batch
