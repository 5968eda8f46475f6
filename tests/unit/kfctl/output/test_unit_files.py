"""What `kfctl doctor` says about a unit that fails with a file from `files`."""

from kubefort import findings
from kubefort.model.hosts.status import Condition
from kubefort_coordinator.lifecycle.health.diagnosis.hosts import examine
from msgspec.structs import replace

from tests.support.kfctl.overviews import host, overview

DROP_IN = "/etc/systemd/system/containerd.service.d/a.conf"


def test_only_the_component_with_the_drop_in_gets_the_advice_to_remove_it() -> None:
    worker = host("w1", role="worker")
    assert worker.status is not None
    status = replace(
        worker.status,
        conditions=(Condition("containerd", ok=False), Condition("kubelet", ok=False)),
        warnings=(findings.UNIT_FILE_FAILING.check("containerd.service fails", parameter=DROP_IN),),
    )
    worker = replace(worker, status=status)
    advised = set()
    for finding in examine(worker, overview(worker, vip=False), ()):
        if any(DROP_IN in fix.description and fix.arguments[:2] == ("kfctl", "apply") for fix in finding.fixes):
            advised.add(finding.subject)
    assert advised == {"containerd", findings.UNIT_FILE_FAILING.id}
