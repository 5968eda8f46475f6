"""The cluster's ports and pod traffic in firewalld and ufw."""

from dataclasses import dataclass
from pathlib import Path

from kubefort.firewall import firewalls
from kubefort.firewall.rules import RuleSet

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.undo import ClosePorts, Undo
from kubefort_agent.system import Host


@dataclass(frozen=True)
class Firewall(Resource):
    """Rules in the host's firewalls. Every host has this resource, because a firewall can be turned on at any time."""

    rules: RuleSet
    key = "firewall"

    @property
    def watched(self) -> tuple[Path, ...]:
        return firewalls.WATCHED

    async def diff(self, host: Host) -> tuple[str, ...]:
        return firewalls.difference(self.rules, host.root)

    async def apply(self, host: Host) -> None:
        await firewalls.apply(self.rules, host.root)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (ClosePorts(),)
