"""A kfctl and a coordinator that cannot understand each other say which version to install."""

import json

import grpc
import grpc.aio
import pytest
from kfctl.api import version_skew
from kfctl.api.client import Client
from kubefort import __version__
from kubefort.errors import InvalidInput, Refused
from kubefort.model import document
from kubefort.model.operations.operation import GateSettings, RestartArguments
from kubefort.model.reports.overview import Overview
from kubefort_coordinator.core.api.requests import decode_request


def client_of(version: str) -> Client:
    client = Client.__new__(Client)
    client.address = "192.0.2.1:7444"
    client.coordinator_version = version
    return client


def failure(code: grpc.StatusCode, details: str) -> grpc.aio.AioRpcError:
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(), details)


def test_a_request_omits_every_value_that_equals_its_default() -> None:
    default = GateSettings()
    typed = GateSettings(min_pod_uptime_s=float(str(default.min_pod_uptime_s)), timeout_s=7.0)
    sent = document.encode_request(RestartArguments("etcd", gate=typed))
    assert json.loads(sent) == {"component": "etcd", "gate": {"timeoutS": 7.0}}


def test_the_coordinator_names_its_version_to_a_kfctl_that_sends_another_field() -> None:
    with pytest.raises(InvalidInput) as raised:
        decode_request(b'{"component": "etcd", "gate": {"allowDowntime": true}}', RestartArguments, "arguments")
    assert f"install kfctl {__version__}" in raised.value.hint
    assert "unknown field" not in str(raised.value)


@pytest.mark.parametrize(
    "error",
    [
        failure(grpc.StatusCode.INVALID_ARGUMENT, "arguments of apply: Object contains unknown field `x` - at `$`\n"),
        failure(grpc.StatusCode.UNIMPLEMENTED, "Method not found!"),
    ],
)
@pytest.mark.parametrize(("version", "advice"), [("0.1.0", "install kfctl 0.1.0"), ("", "install that version")])
def test_kfctl_names_the_version_of_a_coordinator_that_lacks_something(
    error: grpc.aio.AioRpcError, version: str, advice: str
) -> None:
    with pytest.raises(Refused, match=advice) as raised, client_of(version)._user_errors():
        raise error
    assert "unknown field" not in str(raised.value)


def test_kfctl_names_the_version_of_a_coordinator_whose_answer_it_cannot_read() -> None:
    with pytest.raises(Refused, match=r"install kfctl 9\.0\.0"):
        client_of("9.0.0")._decode(b'{"hosts": 1}', Overview, "the overview")


def test_other_errors_stay_as_they_are() -> None:
    error = InvalidInput("cluster.yaml:3:1: unknown key")
    assert version_skew.explained(error, "0.1.0") is error
