"""Provide sample cluster.yaml content for the loader and schema tests."""

HEAD = "apiVersion: kubefort.dev/v1\nkind: Cluster\n"

SHAPES = [
    ("podSubnet: []", "c.yaml:3:1: podSubnet: unknown key; did you mean podSubnets?"),
    ("kubernetesVersion: no", "c.yaml:3:20: kubernetesVersion: expected a string, found false"),
    (
        "encryptionAtRest: sometimes",
        'c.yaml:3:19: encryptionAtRest: expected true or false, found the string "som',
    ),
    ("certSans: a.example", "c.yaml:3:11: certSans: expected a list"),
    ("podNetwork: flannel", "c.yaml:3:13: podNetwork: expected one of external, manifest, routed"),
    ("vip: {vrid: 5}", "c.yaml:3:6: vip: address is missing"),
    ("vip: {address: 10.0.0.9, vrid: true}", "c.yaml:3:32: vip.vrid: expected an integer, found true"),
    ("hosts:\n- {name: a, role: master}", "c.yaml:4:19: hosts[0].role: expected one of control-plane, worker"),
    ("hosts:\n- role: worker", "c.yaml:4:3: hosts[0]: name is missing"),
    (
        "hosts:\n- {name: a, role: worker, labels: {x.y/z: []}}",
        'c.yaml:4:43: hosts[0].labels["x.y/z"]: expected a string',
    ),
    ("components:\n  etcd:\n    extraArgs: {v: {}}", "c.yaml:5:20: components.etcd.extraArgs.v: expected a string"),
    ("components:\n  etcd: []", "c.yaml:4:9: components.etcd: expected a mapping"),
]
