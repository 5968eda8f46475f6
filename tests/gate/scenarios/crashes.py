"""A few points of the crash matrices in tests/e2e/faults. The digest of the product chooses them."""

import random
import time

from tests.lab import bundle
from tests.support.cluster import crash_injection, upgrade_faults
from tests.support.cluster.load import Load
from tests.support.cluster.operator import Operator
from tests.support.cluster.retry import run_until_success
from tests.support.cluster.run_modes import active_modes, setting
from tests.support.cluster.upgrade_versions import NEW

FAULTS = 3
COORDINATOR = "kubefort-coordinator"


def an_upgrade_survives_faults_between_its_phases(operator: Operator) -> None:
    operator.add_bundle(bundle.ensure(NEW))
    # The number of finished phases → the fault to inject at that point.
    all_faults = upgrade_faults.cells(operator, upgrade_faults.UPGRADE, 0)
    points = random.Random(upgrade_faults.SEED).sample(sorted(all_faults), FAULTS)
    faults = {point: all_faults[point] for point in points}
    upgrade_faults.survive(operator, upgrade_faults.UPGRADE, "upgrade", faults)
    operator.version = NEW


def a_conversion_survives_crashes_at_every_step(operator: Operator) -> None:
    """Convert one etcd member while the coordinator crashes, and convert it back while the agent does."""

    host = operator.control_planes[-1]

    def convert(mode: str) -> None:
        command = operator.change_command(setting(["etcd"], mode, host.name))
        run_until_success(operator.first, command, tries=30)
        assert active_modes(host, "etcd") == [mode]

    since = time.time()
    with Load(operator, writes=5, reads=1, watches=0, timeout=5.0, name="conversion") as load:
        with crash_injection.crashing(operator.first, COORDINATOR):
            convert("systemd")
            journal_entries = crash_injection.journal_entries(operator, "convert", since)
            expected_crashes = crash_injection.around(journal_entries)
            assert expected_crashes <= crash_injection.crashes(operator.first, COORDINATOR)
        with crash_injection.crashing_around_every_resource(host, minimum=1):
            convert("static-pod")
    assert load.created
    assert load.lost() == []
