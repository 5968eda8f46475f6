"""Text that a kubelet wrote is made printable, and never becomes part of a suggested command."""

import json

import pytest
from kubefort_coordinator.core.clients.kubernetes.statuses import with_printable_status
from kubefort_coordinator.lifecycle.addons import readiness as addons


@pytest.mark.parametrize("text", ["a\nb", "\x1b[2J", "\x7f", "\u202e"])
def test_status_is_printable_and_the_rest_is_unchanged(text: str) -> None:
    node = {"data": text, "status": {"conditions": [{"message": text}]}}
    body = json.dumps({"items": [node]}, ensure_ascii=False).encode()
    (found,) = with_printable_status(json.loads(body), body)["items"]
    assert found["data"] == text
    assert found["status"]["conditions"][0]["message"].isprintable()


def test_container_name_from_a_kubelet_is_not_run() -> None:
    container = {"name": "x; reboot", "state": {"waiting": {"reason": "CrashLoopBackOff"}}}
    fault = addons.pod_fault({"metadata": {"name": "coredns-1"}, "status": {"containerStatuses": [container]}})
    command = addons._unready_pods_finding(addons.COREDNS, 0, 1, fault, []).command
    assert "coredns-1" in command
    assert "reboot" not in command
