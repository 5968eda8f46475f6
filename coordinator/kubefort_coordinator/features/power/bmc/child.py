"""The child process of one call: read a Request on standard input, and print a PowerReading."""

from __future__ import annotations

import os
import signal
import sys
from typing import Protocol

from kubefort.model import document
from kubefort.model.settings.power import Identity, PowerReading, PowerState, parse_address, uuid_forms
from kubefort.model.text import printable
from msgspec.structs import replace

from kubefort_coordinator.features.power.bmc.call import TIMEOUT_S, BmcRequest, PowerError


class Machine(Protocol):
    """A machine as its BMC reported it at the start of a session. `uuid` is unchecked text."""

    uuid: str
    state: PowerState

    def switch(self, on: bool) -> None: ...

    def close(self) -> None: ...


def judge(request: BmcRequest, uuid: str, state: PowerState) -> PowerReading:
    """Return the reading, which has a failure if the machine must not be switched as requested."""
    wanted = request.bmc.system_uuid or request.uuid
    found = uuid_forms(uuid)
    expected = uuid_forms(wanted)
    identity: Identity = "unknown"
    if not found:
        message = "it reports no usable system UUID"
    elif not found.isdisjoint(request.others):
        identity = "differs"
        message = f"it belongs to another host, which has the system UUID {uuid.lower()}"
    elif not expected:
        message = f"the host reports no usable system UUID, or the same as another host; the BMC has {uuid.lower()}"
    elif found & expected:
        identity = "matches"
        message = ""
    else:
        identity = "differs"
        message = f"it belongs to another machine: its system UUID is {uuid.lower()}, expected {wanted.lower()}"
    trusted = identity == "matches" or (identity == "unknown" and not request.bmc.require_uuid)
    allowed = trusted or request.action == "read" or (request.action, identity) == ("on", "unknown")
    return PowerReading(state, identity, "" if allowed else "identity", message, trusted=trusted)


def _connect(request: BmcRequest) -> Machine:
    address = parse_address(request.bmc.address)
    assert address is not None
    if address.protocol == "ipmi":
        from kubefort_coordinator.features.power.bmc.ipmi import IpmiMachine

        return IpmiMachine(address, request)
    from kubefort_coordinator.features.power.bmc.redfish import RedfishMachine

    return RedfishMachine(address, request)


def _run(request: BmcRequest) -> PowerReading:
    machine = _connect(request)
    try:
        reading = judge(request, machine.uuid, machine.state)
        if not reading.failure and request.action not in ("read", reading.state):
            machine.switch(request.action == "on")
        return reading
    finally:
        machine.close()


def main() -> None:
    signal.alarm(int(TIMEOUT_S) + 1)  # so that nothing is switched long after the coordinator was killed or frozen
    request = document.decode(sys.stdin.buffer.read(), BmcRequest, "request")
    try:
        reading = _run(request)
    except PowerError as error:
        reading = PowerReading(failure=error.failure, message=error.message)
    except Exception as error:  # noqa: BLE001 (its text is left out, because it can quote the BMC's answer)
        reading = PowerReading(failure="bad-answer", message=f"its answer is not valid ({type(error).__name__})")
    os.write(1, document.encode(replace(reading, message=printable(reading.message, 500))))
    os._exit(0)  # without waiting for pyghmi's thread


if __name__ == "__main__":
    main()
