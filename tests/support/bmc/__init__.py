"""Run a real BMC emulator on loopback, without a lab. Its power is only a file.

with running_bmc(tmp_path / "w1", "ipmi", uuid) as bmc:     # or "redfish"
    bmc.address, bmc.username, bmc.password, bmc.password_file, bmc.ca_file, bmc.certificate_sha256
    bmc.on; bmc.set_power(on=False); bmc.ignore_off(); bmc.requests() == ["off", "on"]
    bmc.stop(); bmc.start(another_uuid, MORTAL)
"""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.lab.bmc import Emulator, Protocol
from tests.support.pdeathsig import MORTAL
from tests.support.servers.processes import free_ports

UUID = "4c4c4544-0042-3510-8054-b7c04f4d3232"


@contextmanager
def running_bmc(directory: Path, protocol: Protocol, uuid: str = UUID) -> Iterator[Emulator]:
    """Run an emulator whose machine is on, until the block or the calling thread ends."""
    emulator = Emulator(directory, protocol, "127.0.0.1", free_ports(1)[0])
    try:
        emulator.start(uuid, MORTAL)
        yield emulator
    finally:
        emulator.stop()
