from types import SimpleNamespace

import pytest
from kubefort_agent.core.resources import masquerade
from kubefort_agent.core.resources.masquerade import Masquerade
from kubefort_agent.system import Host
from kubefort_agent.system.network import firewall, netfilter


async def test_rules_are_listed_again_only_when_some_rule_has_changed(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    generations, asked = iter([1, 1, 2, 2]), []

    async def difference(*subnets: tuple[str, ...]) -> tuple[str, ...]:
        asked.append(subnets)
        return ("flushed",) if len(asked) == 2 else ()

    monkeypatch.setattr(netfilter, "generation", lambda: next(generations))
    monkeypatch.setattr(firewall, "difference", difference)
    monkeypatch.setattr(masquerade, "time", SimpleNamespace(monotonic=lambda: 0))
    resource = Masquerade(("10.244.0.0/16",), ("10.96.0.0/12",))
    assert await resource.diff(host) == ()
    assert await resource.diff(host) == ()
    assert len(asked) == 1
    assert await resource.diff(host) == ("flushed",)
    assert await resource.diff(host) == (), "a failed check is repeated even if the generation is unchanged"
    assert len(asked) == 3


@pytest.mark.parametrize(("generation", "legacy", "listed"), [(None, "", 2), (1, "nat\n", 2), (1, "", 1), (1, None, 1)])
async def test_rules_are_listed_every_minute_if_changes_cannot_be_detected(
    host: Host, monkeypatch: pytest.MonkeyPatch, generation: int | None, legacy: str | None, listed: int
) -> None:
    if legacy is not None:
        host.path("/proc/net/ip_tables_names").write_text(legacy)
    asked = []

    async def difference(*subnets: tuple[str, ...]) -> tuple[str, ...]:
        asked.append(subnets)
        return ()

    now = iter([0, 59, 60])
    monkeypatch.setattr(netfilter, "generation", lambda: generation)
    monkeypatch.setattr(firewall, "difference", difference)
    monkeypatch.setattr(masquerade, "time", SimpleNamespace(monotonic=lambda: next(now)))
    for _ in range(3):
        assert await Masquerade(("10.244.0.0/16",), ("10.96.0.0/12",)).diff(host) == ()
    assert len(asked) == listed
