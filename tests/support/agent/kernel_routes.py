"""A fake of the kernel's routing table. tests/integration/agent/core/test_pod_routes.py uses the real one."""

import ipaddress
from collections.abc import Iterable, Mapping

from kubefort_agent.system.network.routes import KernelRoute, Match, Routes


class FakeRoutes(Routes):
    def __init__(self) -> None:
        super().__init__()
        self.packed: dict[bytes, bytes] = {}

    @property
    def table(self) -> dict[str, str]:
        address = ipaddress.ip_address
        return {f"{address(to[:-1])}/{to[-1]}": str(address(via)) for to, via in self.packed.items()}

    def read(self) -> list[KernelRoute]:
        return [KernelRoute(destination, gateway, True) for destination, gateway in self.packed.items()]

    def lookup(self, source: bytes, addresses: Iterable[bytes]) -> dict[bytes, Match]:
        return {}

    def change(self, routes: Mapping[bytes, bytes], device: int = 0) -> dict[bytes, int]:
        self.packed = {destination: via for destination, via in {**self.packed, **routes}.items() if via}
        return {}
