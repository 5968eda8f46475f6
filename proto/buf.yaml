version: v2
lint:
  use:
    - STANDARD
  ignore:
    - kubefort/etcd
    - kubefort/cri
