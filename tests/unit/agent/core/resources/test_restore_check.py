"""Where a restore check stands among a host's resources, and how its result reaches the coordinator."""

from pathlib import Path

from kubefort.model.hosts.spec import Artifact, RestoreCheck
from kubefort.system import files
from kubefort_agent import desired
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.core.resources import restore_check
from kubefort_agent.core.resources.etcd_data import EtcdData
from kubefort_agent.system import Host
from kubefort_agent.system.facts import HostFacts

from tests.support.agent.specs import make_spec

CHECK = RestoreCheck("restored-20270101T000000Z", Artifact("snapshot", "s", "a" * 64, 1))


def test_a_broken_etcd_member_cannot_hold_back_the_check_and_nothing_is_removed_for_it() -> None:
    before, during = (
        [each.key for each in desired.resources(make_spec(restore_check=check), HostFacts(containerd_version="1.7.24"))]
        for check in (None, CHECK)
    )
    position = during.index(f"restore-check {CHECK.token}")
    assert position < during.index(EtcdData().key)
    assert during[:position] + during[position + 1 :] == before


def test_the_status_names_the_check_once_it_has_passed(tmp_path: Path) -> None:
    report = StatusReporter("cp1", tmp_path)
    report.begin(make_spec(restore_check=CHECK))
    assert report.status().restore_check == ""
    files.write(Host(tmp_path).path(restore_check.PASSED), CHECK.token)
    assert report.status().restore_check == CHECK.token
