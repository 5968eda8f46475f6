"""One call to a BMC, in a child process that gets the credentials on its standard input."""

import sys
from typing import Literal

from kubefort.errors import InvalidInput, KubefortError
from kubefort.model import document
from kubefort.model.document import Document
from kubefort.model.settings.power import Bmc, PowerFailure, PowerReading
from kubefort.system import process

TIMEOUT_S = 45.0
"""The limit of a whole call. A BMC that does not answer at all fails sooner, so the cause may be a busy coordinator."""

Action = Literal["read", "on", "off"]


class PowerError(KubefortError):
    """A BMC was not read, or a host was not switched. If the answer was lost or not valid, it may still switch."""

    def __init__(self, failure: PowerFailure, message: str, hint: str = "") -> None:
        super().__init__(message, hint)
        self.failure = failure


class BmcRequest(Document, frozen=True):
    """What to ask a BMC. `ca` is PEM. `uuid` is the host's system UUID, or "" if that identifies no single host.

    In that case, and with `bmc.systemUUID`, `others` has the other hosts' UUIDs in lowercase.
    """

    bmc: Bmc
    password: bytes
    ca: bytes = b""
    uuid: str = ""
    action: Action = "read"
    others: tuple[str, ...] = ()


async def call(request: BmcRequest, timeout_s: float = TIMEOUT_S) -> PowerReading:
    """Return what the BMC reported before any switching. Every failure is in the reading."""
    command = (sys.executable, "-P", "-m", "kubefort_coordinator.features.power.bmc.child")
    try:
        result = await process.run(*command, stdin=document.encode(request), timeout=timeout_s)
        return document.decode(result.stdout, PowerReading, "answer")
    except process.CommandFailed as error:
        # The output of the process is left out, because a library may quote a credential.
        if error.code is None:
            return PowerReading(failure="timeout", message=f"no complete answer in {timeout_s:.0f} s")
        return PowerReading(failure="bad-answer", message=f"the BMC client ended with exit code {error.code}")
    except InvalidInput:
        return PowerReading(failure="bad-answer", message="the BMC client printed no result")
