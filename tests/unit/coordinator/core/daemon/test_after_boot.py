"""One of several coordinators lets the host's API server start first, within a bound."""

from pathlib import Path

import pytest
from kubefort.model.document import encode
from kubefort.model.hosts.coordinators import Coordinators
from kubefort.system import paths, startup
from kubefort_coordinator.core.daemon import after_boot

from tests.support.booted import boot

REPLICAS = Coordinators(1, "192.0.2.1", ("192.0.2.1",), "key", ("https://192.0.2.1:2379",), ("ca", "crt", "key"))


@pytest.mark.parametrize(
    ("files", "booted_s", "ready_at_s", "expected_s"),
    [
        (("coordinators.json",), 5, 20, 20),
        (("coordinators.json",), 5, 999, startup.WINDOW_S),
        (("coordinators.json",), 600, 999, 600),
        (("coordinators.json", paths.DATABASE.name), 5, 20, 5),
        (("coordinators.json", paths.FORCE_TAKEOVER.name), 5, 20, 5),
        ((), 5, 20, 5),
    ],
)
def test_when_the_coordinator_starts(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    files: tuple[str, ...],
    booted_s: float,
    ready_at_s: float,
    expected_s: float,
) -> None:
    now_s = booted_s

    def sleep(seconds: float) -> None:
        nonlocal now_s
        now_s += seconds
        boot(tmp_path, now_s)

    for name in files:
        (tmp_path / name).write_bytes(encode(REPLICAS))
    boot(tmp_path, now_s)
    monkeypatch.setattr(after_boot.time, "sleep", sleep)
    monkeypatch.setattr(after_boot, "_is_ready", lambda address: address == "192.0.2.1" and now_s >= ready_at_s)

    after_boot.wait_for_api(tmp_path, tmp_path / "coordinators.json", tmp_path)

    assert now_s == expected_s
