"""The child process of one call: read a BmcRequest on standard input, and print a PowerReading."""

import os
import signal
import sys
from typing import Protocol

from kubefort.model import document
from kubefort.model.settings.power import Identity, PowerReading, PowerState, parse_address, uuid_forms
from kubefort.model.text import printable
from msgspec.structs import replace

from kubefort_coordinator.features.power.bmc.call import TIMEOUT_S, BmcRequest, PowerError
lazy from kubefort_coordinator.features.power.bmc.ipmi import IpmiMachine
lazy from kubefort_coordinator.features.power.bmc.redfish import RedfishMachine

MAX_MESSAGE_LENGTH = 500
STDOUT_FD = 1


class Machine(Protocol):
    """A machine as its BMC reported it at the start of a session. `uuid` is unchecked text."""

    uuid: str
    state: PowerState

    def switch(self, *, on: bool) -> None: ...

    def close(self) -> None: ...


def judge(request: BmcRequest, uuid: str, state: PowerState) -> PowerReading:
    """Return the reading, which has a failure if the machine must not be switched as requested.

    `uuid` and `state` are what the BMC reports. The identity is "matches" if that UUID is the host's, "differs"
    if it is another machine's, and "unknown" if either side has no usable UUID. `request.others` has the UUIDs of
    the other hosts.
    """
    expected_uuid = request.bmc.system_uuid or request.uuid
    reported_forms = uuid_forms(uuid)
    expected_forms = uuid_forms(expected_uuid)
    identity: Identity = "unknown"
    if not reported_forms:
        message = "it reports no usable system UUID"
    elif not reported_forms.isdisjoint(request.others):
        identity = "differs"
        message = f"it belongs to another host, which has the system UUID {uuid.lower()}"
    elif not expected_forms:
        message = f"the host reports no usable system UUID, or the same as another host; the BMC has {uuid.lower()}"
    elif reported_forms & expected_forms:
        identity = "matches"
        message = ""
    else:
        identity = "differs"
        message = f"it belongs to another machine: its system UUID is {uuid.lower()}, expected {expected_uuid.lower()}"
    trusted = identity == "matches" or (identity == "unknown" and not request.bmc.require_uuid)
    # Only cutting the power requires proof of the identity. Powering on is refused only for a wrong machine.
    is_harmless = request.action == "read" or (request.action == "on" and identity == "unknown")
    if trusted or is_harmless:
        return PowerReading(state, identity, message=message, trusted=trusted)
    return PowerReading(state, identity, failure="identity", message=message, trusted=trusted)


def _connect(request: BmcRequest) -> Machine:
    address = parse_address(request.bmc.address)
    assert address is not None
    if address.protocol == "ipmi":
        return IpmiMachine(address, request)
    return RedfishMachine(address, request)


def _run(request: BmcRequest) -> PowerReading:
    machine = _connect(request)
    try:
        reading = judge(request, machine.uuid, machine.state)
        needs_switching = request.action != "read" and request.action != reading.state
        if needs_switching and not reading.failure:
            machine.switch(on=request.action == "on")
        return reading
    finally:
        machine.close()


def main() -> None:
    # The alarm ends this process, so that nothing is switched long after the coordinator was killed or frozen.
    signal.alarm(int(TIMEOUT_S) + 1)
    request = document.decode(sys.stdin.buffer.read(), BmcRequest, "request")
    try:
        reading = _run(request)
    except PowerError as error:
        reading = PowerReading(failure=error.failure, message=error.message)
    except Exception as error:  # noqa: BLE001 (its text is left out, because it can quote the BMC's answer)
        reading = PowerReading(failure="bad-answer", message=f"its answer is not valid ({type(error).__name__})")
    reading = replace(reading, message=printable(reading.message, MAX_MESSAGE_LENGTH))
    os.write(STDOUT_FD, document.encode(reading))
    # Exit without waiting for pyghmi's thread.
    os._exit(0)


if __name__ == "__main__":
    main()
