"""An IPMI 2.0 session, with pyghmi. Only the child process imports this module.

pyghmi's `Command` is not used. It loads vendor plugins, which may log in over HTTPS, by listing directories that the
package does not have.
"""

import contextlib
from typing import Any
from uuid import UUID

from kubefort.errors import describe
from kubefort.model.settings.power import BmcAddress, PowerState
from pyghmi.exceptions import IpmiException
from pyghmi.ipmi.private.session import Session

from kubefort_coordinator.features.power.bmc.call import BmcRequest, PowerError

# (network function, command), from appendix G of IPMI 2.0
_CHASSIS_STATUS = (0, 0x01)
_CHASSIS_CONTROL = (0, 0x02)
_SYSTEM_GUID = (6, 0x37)
_OPERATOR_PRIVILEGE = 3
_POWER_IS_ON = 0x01
"""A bit of the first byte of the chassis status."""
_POWER_DOWN = 0
_POWER_UP = 1

# Completion codes. The last is pyghmi's own.
_SUCCESS = 0
_UNSUPPORTED = 0xC1
_NOT_PRIVILEGED = 0xD4
_TIMED_OUT = 0xFFFF


def _log_in(address: BmcAddress, request: BmcRequest) -> Session:
    """Open a session with the BMC. Raises PowerError."""
    login_results: list[dict[str, Any]] = []
    try:
        session = Session(
            address.host,
            request.bmc.username.encode(),
            request.password,
            address.port,
            onlogon=login_results.append,
            privlevel=_OPERATOR_PRIVILEGE,
            keepalive=False,
        )
        while not login_results:
            Session.wait_for_rsp(1)
    except (OSError, IpmiException) as error:
        raise PowerError("unreachable", f"cannot connect: {describe(error)}") from error

    result = login_results[0]
    if result.get("code") == _TIMED_OUT:
        raise PowerError("unreachable", "it does not answer")
    if "error" in result:
        raise PowerError("login", f"cannot log in: {result['error']}")
    return session


class IpmiMachine:
    """The machine behind an IPMI BMC. Raises PowerError."""

    def __init__(self, address: BmcAddress, request: BmcRequest) -> None:
        self._session = _log_in(address, request)
        try:
            if self._session.ipmiversion != 2:
                raise PowerError("bad-answer", "it offers only IPMI 1.5, expected 2.0")
            guid = self._ask(_SYSTEM_GUID, optional=True)
            self.uuid = str(UUID(bytes_le=guid[:16])) if guid else ""
            chassis_status = self._ask(_CHASSIS_STATUS)
            self.state: PowerState = "on" if chassis_status[0] & _POWER_IS_ON else "off"
        except BaseException:
            self.close()
            raise

    def switch(self, *, on: bool) -> None:
        self._ask(_CHASSIS_CONTROL, _POWER_UP if on else _POWER_DOWN)

    def close(self) -> None:
        """Log out, because a BMC has only a few sessions."""
        with contextlib.suppress(IpmiException):
            self._session.logout()

    def _ask(self, command: tuple[int, int], *data: int, optional: bool = False) -> bytes:
        """Send a command, and return the data of the answer. That is empty if the BMC lacks an `optional` command."""
        network_function, command_number = command
        try:
            answer = self._session.raw_command(network_function, command_number, data=data)
        except IpmiException as error:
            raise PowerError("unreachable", "it stopped answering") from error

        code = answer["code"]
        if code == _SUCCESS:
            return bytes(answer["data"])
        if code == _UNSUPPORTED and optional:
            return b""
        if code == _TIMED_OUT:
            raise PowerError("unreachable", "it stopped answering")
        message = f"it answers command {command_number:#04x} with completion code {code:#04x}"
        raise PowerError("login" if code == _NOT_PRIVILEGED else "bad-answer", message)
