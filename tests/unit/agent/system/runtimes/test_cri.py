"""The agent lists the running containers, even if the whole list is too large for one answer."""

from pathlib import Path

import grpc
import pytest
from kubefort.cri import api_pb2, api_pb2_grpc
from kubefort.errors import Unavailable
from kubefort_agent.system.runtimes import cri

WHOLE_LIST = ""
CONTAINERS = (
    api_pb2.Container(id="a", state=api_pb2.CONTAINER_RUNNING),
    api_pb2.Container(id="b", state=api_pb2.CONTAINER_EXITED),
    api_pb2.Container(id="c", state=api_pb2.CONTAINER_RUNNING),
)


class FailedCall(grpc.RpcError):
    def __init__(self, status: grpc.StatusCode) -> None:
        self._status = status

    def code(self) -> grpc.StatusCode:
        return self._status

    def details(self) -> str:
        return self._status.name


class FakeRuntime:
    """Answers ListContainers, and fails for the container IDs in `failures`."""

    def __init__(self) -> None:
        self.failures: dict[str, grpc.StatusCode] = {}
        self.requested_ids: list[str] = []

    def ListContainers(self, request: api_pb2.ListContainersRequest, timeout: float) -> api_pb2.ListContainersResponse:
        id = request.filter.id
        self.requested_ids.append(id)
        if id in self.failures:
            raise FailedCall(self.failures[id])
        matches = [container for container in CONTAINERS if id in (WHOLE_LIST, container.id)]
        return api_pb2.ListContainersResponse(containers=matches)


@pytest.fixture
def runtime(monkeypatch: pytest.MonkeyPatch) -> FakeRuntime:
    fake = FakeRuntime()
    monkeypatch.setattr(api_pb2_grpc, "RuntimeServiceStub", lambda _channel: fake)
    return fake


def test_one_request_lists_the_running_containers(runtime: FakeRuntime, tmp_path: Path) -> None:
    assert [container.id for container in cri.running_containers(tmp_path, ["a"])] == ["a", "c"]
    assert runtime.requested_ids == [WHOLE_LIST]


def test_each_task_is_requested_if_the_list_is_too_large(runtime: FakeRuntime, tmp_path: Path) -> None:
    runtime.failures[WHOLE_LIST] = grpc.StatusCode.RESOURCE_EXHAUSTED
    assert [container.id for container in cri.running_containers(tmp_path, ["c", "b", "sandbox"])] == ["c"]


@pytest.mark.parametrize(
    "failures",
    [
        {WHOLE_LIST: grpc.StatusCode.UNAVAILABLE},
        {WHOLE_LIST: grpc.StatusCode.RESOURCE_EXHAUSTED, "a": grpc.StatusCode.RESOURCE_EXHAUSTED},
    ],
)
def test_any_other_failure_ends_the_listing(
    runtime: FakeRuntime, tmp_path: Path, failures: dict[str, grpc.StatusCode]
) -> None:
    runtime.failures = failures
    with pytest.raises(Unavailable):
        cri.running_containers(tmp_path, ["a", "c"])
    assert runtime.requested_ids == list(failures)
