"""Another team that deploys, scales, breaks and deletes Deployments in its own namespace while a rollout runs."""

import contextlib
import http.client
import itertools
import threading
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from tests.lab import bundle, say
from tests.support.cluster import workloads

NAMESPACE = "other-team"
INTERVAL_S = 20.0
_DEPLOYMENTS = f"/apis/apps/v1/namespaces/{NAMESPACE}/deployments"
_TYPO = "slep"

Request = Callable[[str, str, Any], tuple[int, Any]]
"""Sends a method, a path and a body to the API, like Load.request."""


class Change(NamedTuple):
    what: str
    method: str
    path: str
    body: Any = None


def _deployment(name: str, replicas: int, command: str = "sleep") -> dict[str, Any]:
    """Return a Deployment for the workers. Its emptyDir is one that the plan of the rollout has not seen."""
    container = {
        "image": bundle.TEST_IMAGE,
        "imagePullPolicy": "Never",
        "command": [command, "1000000"],
        "volumeMounts": [{"name": "tmp", "mountPath": "/tmp"}],
    }
    return workloads.deployment(name, replicas, container, tolerations=[], volumes=[{"name": "tmp", "emptyDir": {}}])


def changes() -> Iterator[Change]:
    """Yield changes without end. There are at most two Deployments and four pods at a time."""
    for number in itertools.count():
        good, bad = f"app-{number}", f"typo-{number}"
        yield Change(f"creates {good}", "POST", _DEPLOYMENTS, _deployment(good, 1))
        yield Change(f"creates {bad}, which never starts", "POST", _DEPLOYMENTS, _deployment(bad, 1, _TYPO))
        yield Change(f"scales {good}", "PUT", f"{_DEPLOYMENTS}/{good}", _deployment(good, 2))
        yield Change(f"breaks {good}", "PUT", f"{_DEPLOYMENTS}/{good}", _deployment(good, 2, _TYPO))
        yield Change(f"deletes {bad}", "DELETE", f"{_DEPLOYMENTS}/{bad}")
        yield Change(f"deletes {good}", "DELETE", f"{_DEPLOYMENTS}/{good}")


def send(request: Request, change: Change) -> bool:
    """Return whether the API has accepted a change."""
    try:
        code, answer = request(change.method, change.path, change.body)
    except (OSError, ValueError, http.client.HTTPException) as error:
        code, answer = 0, error
    accepted = 200 <= code < 300
    say(f"the other team {change.what}" + ("" if accepted else f": failed with {code} {answer}"))
    return accepted


@contextlib.contextmanager
def at_work(request: Request, made: list[Change]) -> Iterator[None]:
    """Make a change every INTERVAL_S, and add those that succeed to `made`. Delete the Deployments at the end."""
    stop = threading.Event()

    def work() -> None:
        for change in changes():
            if send(request, change):
                made.append(change)
            if stop.wait(INTERVAL_S):
                return

    request("POST", "/api/v1/namespaces", {"metadata": {"name": NAMESPACE}})  # it may exist already
    thread = threading.Thread(target=work, daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
        send(request, Change("deletes its Deployments", "DELETE", _DEPLOYMENTS))
