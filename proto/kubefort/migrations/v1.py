"""Format 1, of the build f4b61dd1. The steps convert the state of the builds 59e3aacb, 28b4e52f and d3b8c8b4.

The first two have the label 1, like formats 1 and 2, so each step acts only on what neither format can contain.
d3b8c8b4 has the label 2, which no release writes. The state of the build 18a3d78 has no label, and is refused.
"""

import zlib

from kubefort.errors import Refused
from kubefort.migrations.documents import Data, Documents, edit, encode

_TAR_BLOCK_BYTES = 512
_ROLLOUTS = (
    "configure",
    "convert",
    "load-balancer",
    "reboot",
    "renew",
    "restart",
    "rotate",
    "self-upgrade",
    "set-address",
    "upgrade",
    "upgrade-component",
)
_CONFIGURED_FIELDS = {"snapshots": "etcd_snapshots", "trustedKeys": "trusted_keys", "rebootSchedule": "reboot_schedule"}
"""An argument of `configure` in d3b8c8b4 → its key in the argument `fields`."""


def migrate_store(store: Documents) -> None:
    """Convert the state of an earlier build. Raises Refused, before any change, if that is not possible."""
    require_convertible(store)
    _unwrap_phases(store)  # first, because it needs the operations' original bytes
    if _is_28b4e52f_or_older(store):
        _pin_defaults(store)

    for kind in ("addon", "snapshot"):
        for name, body in store.items(kind):
            store.put("feature", f"{kind}/{name}", body)
            store.delete(kind, name)

    for _, record in edit(store, "cluster"):
        _object(record, "healthBaseline").pop("readyPods", None)
        _object(record, "rotation").pop("hosts", None)

    for _, host in edit(store, "host"):
        reboot = _object(host, "reboot")
        if isinstance(reboot.get("unresolved"), str):
            reboot["unresolved"] = [reboot["unresolved"]]

    for _, operation in edit(store, "operation"):
        _object(operation, "toleratedProblems").pop("readyPods", None)
        if _object(operation, "state").get("kind") == "configure":
            _move_to_fields(_object(operation, "arguments"))


def migrate_spec(spec: Data) -> None:
    """Change nothing. No field of a spec was removed, and no agent reads the settings that have new defaults."""


def require_convertible(store: Documents) -> None:
    """Raise Refused for the state of 18a3d78, and for that of d3b8c8b4 if it has etcd snapshots."""
    if any("identities" in operator for _, operator in edit(store, "operator")):
        raise Refused(
            "cannot convert the coordinator state: it is from the build 18a3d78, before any stored format was kept",
            "nothing was changed; install the build 18a3d78, which wrote this state",
        )
    if _has_bare_snapshots(store):
        raise Refused(
            "cannot convert the coordinator state: its etcd snapshots have the file format of the build d3b8c8b4",
            "nothing was changed; install the build d3b8c8b4, which wrote this state, and try again after you have "
            "copied its snapshots elsewhere and run `kfctl etcd snapshot delete` for each",
        )


def _object(data: Data, key: str) -> Data:
    """Return the object under a key, or an empty one if the value is missing or damaged."""
    value = data.get(key)
    return value if isinstance(value, dict) else {}


def _has_bare_snapshots(store: Documents) -> bool:
    """Return whether a snapshot is an age file, and not a tar archive. Its copies on hosts and in S3 are too."""
    for _, host in edit(store, "host"):
        if any(artifact["name"].endswith(".db.gz.age") for artifact in host.get("snapshots", ())):
            return True
    # No host may have a copy yet.
    return any(snapshot["size"] % _TAR_BLOCK_BYTES for _, snapshot in edit(store, "snapshot"))


def _unwrap_phases(store: Documents) -> None:
    """Store a changed phase by itself. In d3b8c8b4, it counted only while its operation had the CRC-32 `base`."""
    for name, wrapper in edit(store, "phase"):
        if "base" not in wrapper:
            continue
        operation = store.get("operation", name.rpartition("/")[0])
        if operation is not None and zlib.crc32(operation) == wrapper["base"]:
            store.put("phase", name, encode(wrapper["phase"]))
        else:
            store.delete("phase", name)


def _is_28b4e52f_or_older(store: Documents) -> bool:
    """Return whether the state proves that such a build wrote it. It does not before a control-plane host reports."""
    if store.items("addon") or store.items("snapshot"):
        return True
    # Later builds store a feature's record at a control-plane host's first report: the ID of its boot.
    if store.items("feature"):
        return False
    if any("coreObjects" in record or "dataId" in record for _, record in edit(store, "cluster")):
        return False
    return any(host.get("role") == "control-plane" and "observedGeneration" in host for _, host in edit(store, "host"))


def _pin_defaults(store: Documents) -> None:
    """Write down what an omission meant: one coordinator, no probes of silent hosts, and one worker at a time."""
    for _, record in edit(store, "cluster"):
        _pin_settings(_object(record, "cluster"))
        record["defaultsVersion"] = 0  # so that no omission in a complete cluster.yaml undoes that
    for _, operation in edit(store, "operation"):
        kind = _object(operation, "state").get("kind")
        arguments = _object(operation, "arguments")
        if kind in ("bootstrap", "adopt"):
            _pin_settings(_object(arguments, "cluster"))
        if kind in _ROLLOUTS:
            arguments.setdefault("maxUnavailable", "1")


def _pin_settings(cluster: Data) -> None:
    cluster.setdefault("store", "sqlite")
    cluster.setdefault("deadHostSeconds", 0)


def _move_to_fields(arguments: Data) -> None:
    for argument, field in _CONFIGURED_FIELDS.items():
        if argument in arguments:
            arguments.setdefault("fields", {})[field] = arguments.pop(argument)
