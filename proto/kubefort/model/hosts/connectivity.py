"""What the coordinator and the agents say to each other in a connectivity check (docs/concepts/connectivity.md)."""

from typing import Annotated, Literal, get_args

from kubefort.model.bounds import Limit, Word
from kubefort.model.document import Document
from kubefort.model.hosts.status import AgentReport, Check

NAMESPACE = "kubefort-check"
POD_PORT = 8080
HOST_PORTS = range(61000, 62000)
"""Above the kernel's ephemeral ports and the node ports."""

Step = Literal["create", "start", "pod", "service", "dns", "host-port", "kubelet"]
STEPS: tuple[Step, ...] = get_args(Step)
"""A failure of one step can cause those of the later ones. Only "kubelet" needs no pod, and stands alone."""


class ConnectivityTarget(Document, frozen=True):
    """Where to connect to. `node` owns the address, if any does. For the step "dns", the address to expect."""

    step: Step
    address: str
    port: int = POD_PORT
    node: str = ""


class ConnectivityRequest(Document, frozen=True):
    """Serve in the pod named `pod`, and connect from it. Without `pod`, only trace, or choose a free host port.

    Attributes:
        token: What a connection must send, and gets back.
        service: The name of the Service to look up, in the pod's namespace.
        targets: The node connects to its own host port from the host, and to all others from the pod.
        seconds: For how long to repeat a connection that fails.
        explain: Also look for the cause of a failure on the host.
        trace: For `seconds`, look for a rule that drops packets from these addresses to the kubelet.
    """

    pod: str = ""
    token: str = ""
    service: str = ""
    targets: tuple[ConnectivityTarget, ...] = ()
    seconds: float = 0.0
    explain: bool = False
    trace: tuple[str, ...] = ()


class Failure(AgentReport, frozen=True):
    """A target that was not reached. `dropped` is set if no process can be to blame, however slow."""

    step: Step
    node: Word
    message: Annotated[str, Limit(text=300)]
    dropped: bool = False


class ConnectivityAnswer(AgentReport, frozen=True):
    """An agent's answer to a Request.

    Attributes:
        port: A free port of HOST_PORTS, or 0.
        cause: What the host has that explains failures to or from its pod.
        skipped: Why the agent could not use the pod, or "".
        busy: The host is overloaded, which may explain a timeout.
    """

    port: int = 0
    failures: tuple[Failure, ...] = ()
    cause: Check | None = None
    skipped: Annotated[str, Limit(text=300)] = ""
    busy: bool = False
