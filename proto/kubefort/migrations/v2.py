"""Format 2, of Kubefort 0.1.0: a consent to downtime names its workloads, and the pod network is an ordinary add-on.

Both formats have the label 1, so each step acts only on what format 2 cannot contain.
"""

from kubefort.migrations.documents import Data, Documents, edit

_REPLICATED_KINDS = ("Deployment", "ReplicaSet", "ReplicationController", "StatefulSet")
_DURATIONS = {"drain": ("timeoutS",), "gate": ("settleS", "soakS", "timeoutS")}


def migrate_store(store: Documents) -> None:
    """Convert the cluster's record, the operations and the records of their batches."""
    uses_manifests = False
    for _, record in edit(store, "cluster"):
        cluster = _object(record, "cluster")
        uses_manifests = cluster.get("podNetwork") == "manifest"
        _move_pod_network(cluster, uses_manifests=uses_manifests)

    for _, operation in edit(store, "operation"):
        arguments = _object(operation, "arguments")
        # A bootstrap and an adoption have all settings, and a change of the add-ons has only those.
        _move_pod_network(_object(arguments, "cluster"), uses_manifests=uses_manifests)
        _move_pod_network(arguments, uses_manifests=uses_manifests)
        _name_workloads(_object(arguments, "drain"), operation.pop("crowded", None))
        _raise_negative_durations(arguments)

    for _, batch in edit(store, "feature", "stakes/"):
        batch.pop("previous", None)
        if "changed" in batch:
            batch["visited"] = batch.pop("changed")


def migrate_spec(spec: Data) -> None:
    """Change nothing. No host ever got `podNetworkManifests`, so the specs in the store need no change either."""


def _object(data: Data, key: str) -> Data:
    """Return the object under a key, or an empty one if the value is missing or damaged."""
    value = data.get(key)
    return value if isinstance(value, dict) else {}


def _move_pod_network(settings: Data, *, uses_manifests: bool) -> None:
    """Replace `podNetworkManifests` with the add-on for which it stood, and under whose name its objects are recorded.

    The setting was ignored unless the cluster `uses_manifests`, that is, has `podNetwork: manifest`.
    """
    manifests = settings.pop("podNetworkManifests", None)
    if manifests and uses_manifests:
        pod_network = {"name": "pod-network", "manifests": manifests, "wait": False}
        settings["addons"] = [pod_network, *settings.get("addons", ())]


def _name_workloads(drain: Data, crowded: list[str] | None) -> None:
    """Replace `allowDowntime` with the workloads that it covered.

    The first drain recorded those in `crowded`, as NAMESPACE/NAME of any kind. Before that drain they are unknown.
    The consent then covers none, so the operation pauses instead of evicting a last ready pod.
    """
    if drain.pop("allowDowntime", False) and crowded:
        drain["downtime"] = sorted(f"{kind} {name}" for name in crowded for kind in _REPLICATED_KINDS)


def _raise_negative_durations(arguments: Data) -> None:
    """Replace a negative duration, which format 2 refuses, with 0, which has the same effect."""
    for group, keys in _DURATIONS.items():
        settings = _object(arguments, group)
        for key in keys:
            if isinstance(settings.get(key), int | float) and settings[key] < 0:
                settings[key] = 0.0
