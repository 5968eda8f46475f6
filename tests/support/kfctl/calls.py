"""Watch and disturb kfctl's calls to the coordinator of a simulated cluster, and read what they have started."""

import itertools
from collections.abc import Callable
from typing import Any

import grpc
import msgspec
from kubefort.model import document
from kubefort.model.operations.operation import LabelArguments, NodeChange
from kubefort.model.reports.overview import Overview
from kubefort.v1 import control_pb2

from tests.explore import rpc
from tests.explore.cluster import SimulatedCluster

_CONTROL_RPCS = tuple(control_pb2.DESCRIPTOR.services_by_name["ControlService"].methods_by_name)
KFCTL_RPCS = (*_CONTROL_RPCS, "Enrol", "GetTrust", "RenewIdentity", "WatchOwnOperation")


def record(cluster: SimulatedCluster, *rpcs: str) -> list[Any]:
    """Return a list that gets the later requests of these RPCs, or of all that kfctl calls."""
    requests: list[Any] = []
    for name in rpcs or KFCTL_RPCS:
        cluster.simulation.tap.before[name] = requests.append
    return requests


def refuse(cluster: SimulatedCluster, name: str, message: str, hint: str = "") -> None:
    """Refuse every later call of an RPC, as the coordinator does."""

    def fail(_: object) -> None:
        raise rpc.failure(f"{message}\n{hint}", grpc.StatusCode.PERMISSION_DENIED)

    cluster.simulation.tap.before[name] = fail


def edit_answers(cluster: SimulatedCluster, name: str, field: str, edit: Callable[[Any], object]) -> None:
    """Change the document in `field` of an RPC's later responses. `edit` gets JSON data, and returns the new one."""

    def answer(response: Any) -> Any:
        setattr(response, field, document.encode(edit(msgspec.json.decode(getattr(response, field)))))
        return response

    cluster.simulation.tap.after[name] = answer


def answer_with(cluster: SimulatedCluster, overview: Overview) -> None:
    """Replace the coordinator's overview, for a state that simulated hosts cannot reach."""
    edit_answers(cluster, "GetOverview", "overview", lambda _: overview)


def pretend_version(cluster: SimulatedCluster, version: str) -> None:
    """Have the coordinator say that it has another version of Kubefort."""

    def answer(response: Any) -> Any:
        response.version = version
        return response

    cluster.simulation.tap.after["GetTrust"] = answer


def started(cluster: SimulatedCluster) -> list[str]:
    """Return the kinds of all operations after the bootstrap."""
    return [state.kind for state in cluster.operations if state.kind != "bootstrap"]


def stored_arguments(cluster: SimulatedCluster, kind_or_id: str = "") -> Any:
    """Return the arguments that the coordinator has stored for `cluster.operation(kind_or_id)`."""
    state = cluster.operation(kind_or_id)
    stored = cluster.coordinator.records.operation(state.id)
    assert stored is not None
    return msgspec.convert(stored.arguments, cluster.runner.kind(state.kind).arguments)


def run_a_label_instead(cluster: SimulatedCluster) -> None:
    """Turn every later request for an operation into one that labels cp1, which any cluster can run at once."""
    numbers = itertools.count()

    def relabel(request: Any) -> None:
        request.kind = "label"
        request.arguments = document.encode(LabelArguments("cp1", NodeChange({"request": str(next(numbers))})))

    cluster.simulation.tap.before["StartOperation"] = relabel
