"""Restore a cluster that had three coordinators on a new host, add two more, and cut the power of the first."""

from pathlib import Path

import pytest

from tests.lab import Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import dead_host
from tests.support.cluster.operator import Operator
from tests.support.cluster.restores import back_up, confirm_operators, prepare_new_host

pytestmark = pytest.mark.timeout(1500)


def test_applications_survive_the_host_that_the_cluster_was_restored_on(lab: Lab, tmp_path: Path) -> None:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 0)
    operator.settings["controlPlaneWorkloads"] = True
    operator.build_from_file()
    backup = back_up(operator.leaders()[0], tmp_path)
    lab.remove(*operator.hosts)

    first, *others = lab.create_all(dict.fromkeys(("new1", "new2", "new3"), operator.suite))
    restore = prepare_new_host(operator, first, backup, *operator.control_planes)
    operator.control_planes[:] = [first]
    print(first.run(*restore, "--yes", timeout=600))
    confirm_operators(first)
    for host in others:
        operator.install_on(host)
        operator.join(host)
        operator.control_planes.append(host)
    operator.wait_for_coordinators()

    dead_host.deploy(operator)
    assert dead_host.cut(operator, first).gap_s < 40, "Kubernetes alone takes longer"
