"""Ask the lab's network who has an address, from outside all hosts, so that it also works across a power cut."""

import contextlib
import json
import socket
import struct
import threading
import time

from tests.lab.shell import run

INTERVAL_S = 0.02
_ETH_P_ARP = 0x0806
_ARP = struct.Struct("!HHBBH6s4s6s4s")  # RFC 826: types, lengths, operation, sender and target
_REQUEST = 1
_REPLY = 2
_BROADCAST = b"\xff" * 6


class ArpWitness:
    """A context manager that broadcasts an ARP request every INTERVAL_S, on the machine's end of the lab's bridge.

    Attributes:
        rounds: For each request, its Unix time and the MAC addresses that have answered it.
    """

    def __init__(self, address: str) -> None:
        (route,) = json.loads(run("ip", "-j", "route", "get", address))
        assert "gateway" not in route, f"{address} is not on a network of the lab"
        self._device = route["dev"]
        self._own_address = socket.inet_aton(route["prefsrc"])
        self._address = socket.inet_aton(address)
        self.rounds: list[tuple[float, frozenset[str]]] = []
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._poll, daemon=True)

    def __enter__(self) -> ArpWitness:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join(10)

    @property
    def holders(self) -> set[str]:
        """The MAC addresses that have ever answered."""
        return {mac for _, macs in self.rounds for mac in macs}

    @property
    def conflicts(self) -> list[tuple[float, frozenset[str]]]:
        """The requests that more than one host has answered."""
        return [(at, macs) for at, macs in self.rounds if len(macs) > 1]

    def _poll(self) -> None:
        with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(_ETH_P_ARP)) as link:
            link.bind((self._device, _ETH_P_ARP))
            link.setblocking(False)
            while not self._stop.is_set():
                own_mac = link.getsockname()[4]  # a bridge can change its address when a host is connected
                request = _ARP.pack(1, 0x0800, 6, 4, _REQUEST, own_mac, self._own_address, bytes(6), self._address)
                with contextlib.suppress(OSError):  # the bridge is down while all hosts are off
                    self._answers(link)  # these answer the kernel's own requests, or an earlier one
                    link.sendto(request, (self._device, _ETH_P_ARP, 0, 0, _BROADCAST))
                    # The hosts share this kernel, so they answer at once. A long wait could span a move.
                    self.rounds.append((time.time(), self._answers(link)))
                self._stop.wait(INTERVAL_S)

    def _answers(self, link: socket.socket) -> frozenset[str]:
        macs = set()
        with contextlib.suppress(BlockingIOError):
            while True:
                *_, operation, mac, sender, _, target = _ARP.unpack_from(link.recv(128))
                if (operation, sender, target) == (_REPLY, self._address, self._own_address):
                    macs.add(mac.hex(":"))
        return frozenset(macs)
