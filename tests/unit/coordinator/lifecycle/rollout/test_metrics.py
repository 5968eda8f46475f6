"""Test parsing API server metrics."""

from kubefort_coordinator.lifecycle.rollout.api_metrics import DeprecatedApi, Requests, deprecated, requests

TEXT = """
# TYPE apiserver_request_total counter
apiserver_request_total{code="200",component="apiserver",group="",resource="pods",scope="resource",verb="GET"} 90
apiserver_request_total{code="503",component="apiserver",group="apps",resource="deployments",verb="LIST"} 1.1e+01
apiserver_request_total{code="409",component="apiserver",group="",resource="pods",verb="PUT"} 4
apiserver_request_total{code="500",component="",group="",resource="",subresource="/readyz",verb="GET"} 30
apiserver_request_total_other{code="500",resource="pods"} 1
apiserver_requested_deprecated_apis{group="batch",removed_release="1.25",resource="cronjobs",version="v1beta1"} 1
apiserver_requested_deprecated_apis{group="",removed_release="",resource="componentstatuses",version="v1"} 1
apiserver_requested_deprecated_apis{group="policy",removed_release="1.25",resource="podsecuritypolicies",version="v1"} 0
"""


def test_requests_for_objects_are_counted_and_health_checks_are_not() -> None:
    assert requests(TEXT) == Requests(105, 11)
    assert requests("") == Requests()


def test_counters_start_from_zero_after_server_restart() -> None:
    assert Requests(100, 5).since(Requests(40, 5)) == Requests(60, 0)
    assert Requests(10, 1).since(Requests(40, 0)) == Requests(10, 1)


def test_only_requested_apis_with_a_removal_release_are_reported() -> None:
    (found,) = deprecated(TEXT)
    assert found == DeprecatedApi("batch", "v1beta1", "cronjobs", "1.25")
    assert (found.api_version, DeprecatedApi("", "v1", "nodes", "").api_version) == ("batch/v1beta1", "v1")
