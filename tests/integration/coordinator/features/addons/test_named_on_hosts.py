"""Choose add-ons by name on simulated hosts, with real streams. The bundle has no helm, so no chart is fetched."""

import pytest
from kubefort.errors import Unavailable
from kubefort.model.hosts.status import Check
from kubefort.model.settings.addons import Addon, AddonArguments
from kubefort.model.settings.named_addons import BASIC, ENFORCER, RETRY
from kubefort_coordinator.features.addons import charts, drift

from tests.support.coordinator.running import ENTRIES, Running, arguments


async def test_a_cluster_is_created_although_the_basic_addons_cannot_be_fetched(running: Running) -> None:
    state = await running.start("bootstrap", arguments(addons=tuple(map(Addon, BASIC))))
    for entry in ENTRIES:
        await running.join(entry.name, entry.role)
    state = await running.end(state.id)
    assert (state.status, state.error) == ("succeeded", "")
    assert [RETRY in each.warnings for each in state.phases if each.name == "install-addon"] == [True, True]
    assert [each.severity for each in drift.problems(running.world.coordinator)] == ["warning", "warning"]


async def test_the_hosts_get_the_modules_of_the_enforcer_only_if_all_have_them(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def offline(*_: object) -> bytes:
        raise Unavailable("offline")

    async def choose() -> tuple[str, tuple[str, ...]]:
        request = AddonArguments((Addon(ENFORCER),), install=(ENFORCER,))
        state = await running.end((await running.start("addons", request)).id)
        return state.status, running.world.coordinator.publisher.spec("cp-1").modules

    monkeypatch.setattr(charts, "_download", offline)
    await running.bootstrap()
    worker = running.world.hosts[-1]
    worker.preflight = (Check("Module-nft_queue", "error", "not found"),)
    assert await choose() == ("failed", ())
    worker.preflight = ()
    assert await choose() == ("succeeded", ("nft_queue", "nfnetlink_queue"))
    assert [each.severity for each in drift.problems(running.world.coordinator)] == ["error"]
