"""The BMCs of simulated hosts. The product judges their identity, as it does in the child process of a real call."""

import uuid
from dataclasses import dataclass, field
from typing import Any, Literal

from kubefort.model.settings.power import Bmc, PowerReading
from kubefort_coordinator.features.power.bmc.call import BmcRequest
from kubefort_coordinator.features.power.bmc.child import judge

from tests.explore.cluster import SimulatedCluster
from tests.explore.host import Host

type Fault = Literal["unreachable", "refuses logins", "cannot switch", "ignores off", "loses answers"]


@dataclass
class Machine:
    """A host as its BMC sees it. A machine that is powered on hangs until the test lets it `boot`.

    Attributes:
        on: What the BMC reports, whether or not the host runs.
        log: Each "on" and "off" that the BMC has accepted, and each "login" that it has refused.
    """

    cluster: SimulatedCluster
    host: Host
    address: str
    uuid: str
    on: bool = True
    fault: Fault | None = None
    log: list[str] = field(default_factory=list)

    def register(self, **settings: Any) -> Machine:
        """Record the BMC, as `kfctl apply` does. `settings` are further fields of Bmc."""
        coordinator = self.cluster.coordinator
        bmc = Bmc(self.address, "admin", coordinator.pki.store_file(b"password"), **settings)
        coordinator.publisher.update_host(self.host.name, bmc=bmc, facts=self.host.facts)
        return self

    def cut(self) -> None:
        self.on = False
        self.cluster.power_off(self.host.name)

    def boot(self) -> None:
        self.on = True
        self.cluster.power_on(self.host.name)

    def answer(self, request: BmcRequest) -> PowerReading:
        unreachable = PowerReading(failure="unreachable", message="no response")
        if self.fault == "unreachable" or (self.fault == "cannot switch" and request.action != "read"):
            return unreachable
        if self.fault == "refuses logins":
            self.log.append("login")
            return PowerReading(failure="login", message="the login was refused")
        before = judge(request, self.uuid, "on" if self.on else "off")
        if before.failure or request.action in ("read", before.state):
            return before
        self.log.append(request.action)
        if request.action == "on":
            self.on = True
            return unreachable if self.fault == "loses answers" else before
        if self.fault != "ignores off":
            self.cut()
        return before


class Bmcs(dict[str, Machine]):
    """A host's name → its machine. Each host gets a system UUID. No call leaves this process.

    Attributes:
        calls: How many calls the coordinator has made.
    """

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.calls = 0
        for host in cluster.hosts:
            system_uuid = host.other_facts["product_uuid"] = str(uuid.uuid5(uuid.NAMESPACE_DNS, host.name))
            self[host.name] = Machine(cluster, host, f"ipmi://bmc-{host.name}.example", system_uuid)
        cluster.replace("kubefort_coordinator.features.power.switch.call", self._call)
        cluster.wait()

    async def _call(self, request: BmcRequest) -> PowerReading:
        self.calls += 1
        (machine,) = (machine for machine in self.values() if machine.address == request.bmc.address)
        return machine.answer(request)
