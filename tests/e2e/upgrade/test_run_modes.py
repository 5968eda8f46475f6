"""A minor upgrade that also takes etcd from 3.4 to 3.5, under load, with one host in each run mode."""

import pytest

from tests.lab import Lab, bundle
from tests.lab.artifacts import CURRENT, PREVIOUS_MINOR
from tests.support.cluster import checks, run_modes, web
from tests.support.cluster.background_command import BackgroundCommand
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(2400)

OLD, NEW = PREVIOUS_MINOR, CURRENT
GATE_LOG = "/var/lib/kubefort/gate-hosts"


def test_upgrade_causes_no_downtime_and_etcd_minor_prevents_rollback(lab: Lab) -> None:
    operator = Operator.with_hosts(lab, "trixie", OLD, 3, 0)
    run_modes.one_in_each(operator)
    operator.build_from_file(bundle.ensure(OLD, etcd_suite="bookworm"))
    web.deploy(operator)
    operator.add_bundle(bundle.ensure(NEW, etcd_suite="trixie"))
    assert checks.etcd_minors(operator) == {"3.4"}
    gate = f"sh -c 'kubectl get nodes && echo $KUBEFORT_HOSTS >>{GATE_LOG}'"
    upgrade = ("kfctl", "upgrade", "apply", NEW, "--yes", f"--gate-command={gate}", "--bandwidth=200")
    with web.no_downtime(operator, "upgrade"), BackgroundCommand(operator.first, *upgrade) as command:
        output = command.succeed(1500)
    print(output)
    assert "cannot roll back" in output  # a warning of the plan, on standard error
    logs = [host.read(GATE_LOG) for host in operator.hosts if host.exists(GATE_LOG)]  # on each host that has led
    assert {*" ".join(logs).split()} == {"cp1", "cp2", "cp3"}
    assert (checks.kubelets(operator), checks.etcd_minors(operator)) == ({NEW}, {"3.5"})
    for host, mode in zip(operator.hosts, run_modes.MODES, strict=True):
        assert [run_modes.active_modes(host, name) for name in run_modes.COMPONENTS] == [[mode]] * 4
    checks.healthy(operator)
    code, output = operator.first.run_coded("kfctl", "upgrade", "rollback", check=False)
    assert (code, "cannot roll back: all etcd members" in output) == (1, True), output
