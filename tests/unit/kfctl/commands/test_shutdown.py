"""What `kfctl shutdown` checks before it sends its request. tests/integration has the shutdown itself."""

import pytest

from tests.support.kfctl.cli import Kfctl
from tests.support.kfctl.fake_coordinator import FakeCoordinator, operation


@pytest.mark.parametrize(
    ("flags", "sent"),
    [
        ((), []),
        (("--yes", "--deadline=5s"), []),
        (("--dry-run",), [(300.0, True)]),
        (("--yes", "--deadline=4m"), [(240.0, False)]),
    ],
)
def test_only_a_confirmed_request_with_a_valid_deadline_stops_the_cluster(
    kfctl: Kfctl, fake: FakeCoordinator, flags: tuple[str, ...], sent: list[tuple[float, bool]]
) -> None:
    fake.states = [operation("succeeded")]
    assert (kfctl("shutdown", *flags).exit_code == 0) == bool(sent)
    assert [(each.seconds, each.dry_run) for each in fake.requests("ShutDownCluster")] == sent
