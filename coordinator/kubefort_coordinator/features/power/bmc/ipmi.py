"""An IPMI 2.0 session, with pyghmi. Only the child process imports this module.

pyghmi's `Command` is not used. It loads vendor plugins, which may log in over HTTPS, by listing directories that the
package does not have.
"""

from __future__ import annotations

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
_OPERATOR = 3
_UNSUPPORTED, _NOT_PRIVILEGED, _TIMED_OUT = 0xC1, 0xD4, 0xFFFF  # completion codes; the last is pyghmi's own


class IpmiMachine:
    """The machine behind an IPMI BMC. Raises PowerError."""

    def __init__(self, address: BmcAddress, request: BmcRequest) -> None:
        results: list[dict[str, Any]] = []
        try:
            self._session = Session(
                *(address.host, request.bmc.username.encode(), request.password, address.port),
                onlogon=results.append,
                privlevel=_OPERATOR,
                keepalive=False,
            )
            while not results:
                Session.wait_for_rsp(1)
        except (OSError, IpmiException) as error:
            raise PowerError("unreachable", f"cannot connect: {describe(error)}") from error
        if results[0].get("code") == _TIMED_OUT:
            raise PowerError("unreachable", "it does not answer")
        if "error" in results[0]:
            raise PowerError("login", f"cannot log in: {results[0]['error']}")
        try:
            if self._session.ipmiversion != 2:
                raise PowerError("bad-answer", "it offers only IPMI 1.5, expected 2.0")
            guid = self._ask(_SYSTEM_GUID, tolerated=_UNSUPPORTED)
            self.uuid = str(UUID(bytes_le=guid[:16])) if guid else ""
            self.state: PowerState = "on" if self._ask(_CHASSIS_STATUS)[0] & 1 else "off"
        except BaseException:
            self.close()
            raise

    def switch(self, on: bool) -> None:
        self._ask(_CHASSIS_CONTROL, int(on))

    def close(self) -> None:
        """Log out, because a BMC has only a few sessions."""
        with contextlib.suppress(IpmiException):
            self._session.logout()

    def _ask(self, command: tuple[int, int], *data: int, tolerated: int = 0) -> bytes:
        try:
            answer = self._session.raw_command(*command, data=data)
        except IpmiException as error:
            raise PowerError("unreachable", "it stopped answering") from error
        if (code := answer["code"]) == _TIMED_OUT:
            raise PowerError("unreachable", "it stopped answering")
        if code not in (0, tolerated):
            failure = f"it answers command {command[1]:#04x} with completion code {code:#04x}"
            raise PowerError("login" if code == _NOT_PRIVILEGED else "bad-answer", failure)
        return b"" if code else bytes(answer["data"])
