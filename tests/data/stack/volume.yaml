# A directory of one node, reserved for one claim.
apiVersion: v1
kind: PersistentVolume
metadata: {name: $CLAIM}
spec:
  storageClassName: local
  accessModes: [ReadWriteOnce]
  capacity: {storage: 2Gi}
  claimRef: {namespace: $NAMESPACE, name: $CLAIM}
  local: {path: $DIRECTORY}
  nodeAffinity:
    required:
      nodeSelectorTerms:
        - matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [$NODE]}]
