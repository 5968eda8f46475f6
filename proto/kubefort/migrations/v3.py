"""Format 3, of Kubefort 0.2.0: a rollout has records of its own, with its progress.

Cordons, reboots, power and restores keep their state in parts of a host's record.
The cluster and each host also have a version of the defaults. A record without one has version 1.
"""

import msgspec

from kubefort.migrations.documents import Data, Documents, edit, encode

_ROLLOUTS = (
    *("configure", "convert", "load-balancer", "reboot", "renew", "restart", "rotate", "self-upgrade"),
    *("set-address", "upgrade", "upgrade-component"),
)
_MOVED_FIELDS = {"soakedS": "soakedS", "toleratedProblems": "toleratedProblems", "worked": "passedSteps"}
"""A field of an operation → its name in the record of the rollout."""
_HOST_PARTS = ("cordon", "power", "reboot")
_KEY_STEPS = ["accept", "use", "drop"]

CONVERTS = frozenset(
    {
        *(f"operations/{kind}.splits" for kind in _ROLLOUTS),
        *(f"plans/{kind}.splits" for kind in ("apply", "multi-minor-upgrade")),  # no kfctl has ever sent any
        *(f"store/operation.{field}" for field in (*_MOVED_FIELDS, "gaveWay", "paced")),
        "store/stakes",
        *(f"store/host.{field}" for field in _HOST_PARTS),
    }
)


def migrate_store(store: Documents) -> None:
    """Move the state of rollouts out of the operations, rename the baselines of batches, and divide the hosts."""
    for _, host in edit(store, "host"):
        _divide_host(host)

    for id, operation in edit(store, "operation"):
        if operation.pop("gaveWay", False):
            operation["overtaken"] = True
        rollout = {new: operation.pop(old) for old, new in _MOVED_FIELDS.items() if old in operation}
        if operation.pop("paced", False):
            rollout["startsWithOneHost"] = False
        splits = _object(operation, "arguments").pop("splits", None)
        if _object(operation, "state").get("status") == "succeeded":
            continue
        # Without splits, the rollout has kept to its plan, and takes its progress from the gates that have passed.
        if splits:
            rollout["progress"] = _convert_progress(store, id, operation, splits)
        if rollout:
            store.put("feature", f"rollout/{id}", encode({"operation": id, **rollout}))

    for name, baseline in edit(store, "feature", "stakes/"):
        renamed = {"podCounts" if key == "stakes" else key: value for key, value in baseline.items()}
        store.put("feature", f"batch-baseline/{name.removeprefix('stakes/')}", encode(renamed))
        store.delete("feature", name)


def migrate_spec(spec: Data) -> None:
    """Change nothing."""


def _divide_host(host: Data) -> None:
    if request := _object(host, "reboot").pop("request", None):
        host["rebootRequest"] = request
    is_left_out = _object(host, "power").pop("beforeRestore", False)
    is_superseded = _object(host, "power").pop("superseded", False)
    parts = {name: value for name in _HOST_PARTS if (value := host.pop(name, None)) is not None}
    if is_left_out:
        parts["leftOut"] = {"superseded": True} if is_superseded else {}
    if parts:
        host["parts"] = parts


def _object(data: Data, key: str) -> Data:
    """Return the object under a key, or an empty one if the value is missing or damaged."""
    value = data.get(key)
    return value if isinstance(value, dict) else {}


def _convert_progress(store: Documents, id: str, operation: Data, splits: list[Data]) -> Data:
    """Store the batches that are done, and return the rest of the progress by stage. It follows from the phases.

    If the batches that follow from it differ from the journalled ones, the operation checks each host again.
    """
    phases = list(operation["state"]["phases"])
    for position in range(len(phases)):
        if changed_phase := store.get("phase", f"{id}/{position}"):
            phases[position] = msgspec.json.decode(changed_phase)
    rollouts = _batches_by_rollout(phases)
    postponed = [name for split in splits for name in split.get("last", ())]
    workers = {name for name, host in edit(store, "host") if host.get("role") == "worker"}

    progress = {}
    for stage, (batches, begun_count) in zip(_stages(operation, len(rollouts)), rollouts, strict=True):
        if not begun_count:
            continue
        *done, active = batches[:begun_count]
        for position, hosts in enumerate(done):
            key = f"{id}/{stage}/{position}"
            store.put("feature", f"done-batch/{key}", encode({"key": key, "hosts": hosts}))
        waiting = [name for batch in batches[begun_count:] for name in batch]
        # A split did not name the zones that it passed over. If all hosts are put off, they keep their order.
        has_zones = bool(operation["arguments"].get("zones"))
        progress[stage] = {
            "active": active,
            "putOff": [name for name in waiting if has_zones or name in postponed],
            "postponed": postponed,
            "nextSize": next((len(batch) for batch in batches[begun_count:] if batch[0] in workers), 1),
        }
    return progress


def _batches_by_rollout(phases: list[Data]) -> list[tuple[list[list[str]], int]]:
    """Return the batches of each rollout in an operation's phases, and how many of them have begun."""
    rollouts = []
    batches: list[dict[str, None]] | None = None  # None between two rollouts
    begun_count = 0
    for phase in phases:
        hosts = [phase["host"]] if phase.get("host") else phase.get("batch", [])
        if phase["name"] in ("check-cluster", "record-health"):
            batches = []
            begun_count = 0
        elif batches is not None and hosts:
            if phase["name"] == "gate" or not batches:  # the first batch of a repair has no gate
                batches.append({})
            batches[-1].update(dict.fromkeys(hosts))
            has_started = phase.get("status", "pending") != "pending" or phase.get("started")
            if phase.get("status") == "done" or (has_started and phase["name"] != "gate"):
                begun_count = len(batches)
        elif batches is not None and phase["name"] == "gate":
            rollouts.append(([list(batch) for batch in batches], begun_count))
            batches = None
    return rollouts


def _stages(operation: Data, count: int) -> list[str]:
    """Return the names of the `count` rollouts of an operation."""
    stages = [""]
    if operation["state"]["kind"] == "load-balancer":
        stages = ["", "switch"]
    elif operation["state"]["kind"] == "rotate":
        stages = _KEY_STEPS[: _KEY_STEPS.index(operation["arguments"].get("until", "drop")) + 1]
    return stages[len(stages) - count :]
