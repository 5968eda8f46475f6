"""Resources that a host does not wait for."""

from dataclasses import dataclass
from pathlib import Path

import pytest
from kubefort.model.hosts import reasons
from kubefort_agent.core.resources.link import Symlink
from kubefort_agent.system import Host

from tests.support.agent.reconciler import SPEC, Life, Wanted, file


async def test_host_converges_first_and_stays_so_while_it_installs_a_tool(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    @dataclass(frozen=True)
    class Tool(Symlink):
        async def apply(self, host: Host) -> None:
            converged.append(life.report.converged)
            await super().apply(host)

    converged: list[bool] = []
    tool = Tool(Path("/etc/tool"), "needed", background=True)
    life = Life(host, Wanted(tool, file("needed")))
    assert await life.cycle(SPEC)
    assert (life.report.converged, converged) == (True, [])
    assert life.reconciler._wake.is_set()
    monkeypatch.setattr(life.report, "in_progress", lambda key: pytest.fail(f"{key} was reported as pending"))
    assert await life.cycle()
    assert (host.path(tool.path).is_symlink(), converged) == (True, [True])
    assert life.events() == [reasons.CHANGE_APPLIED] * 2
