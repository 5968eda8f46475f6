"""NodeStatus: what an agent says of its host; events; and what preflight found."""

from __future__ import annotations

from typing import Literal

from kubefort.model.document import Document


class AgentReport(Document, frozen=True, forbid_unknown_fields=False):
    """What an agent tells. A newer one may tell more than its coordinator knows of: that is passed over."""


class Facts(AgentReport, frozen=True):
    """What a host is. `time` in seconds since 1970 by its own clock; memory in bytes."""

    hostname: str
    machine_id: str
    address: str
    addresses: tuple[str, ...] = ()
    product_uuid: str = ""
    os: str = ""
    kernel: str = ""
    architecture: str = ""
    cpus: int = 0
    memory: int = 0
    cgroup_version: int = 0
    time: float = 0.0


class Check(AgentReport, frozen=True):
    """A preflight check that did not pass: kubeadm's name, what was found and needed, and the command that mends it."""

    name: str
    severity: Literal["error", "warning"]
    message: str
    hint: str = ""


class Condition(AgentReport, frozen=True):
    """One thing that is or is not as it should be, in words; named like the component. `since` when it is not ok,
    seconds since 1970; `log` the lines that say why its program ended, where it did (see crash_signatures.py)."""

    name: str
    ok: bool
    message: str = ""
    since: float = 0.0
    log: tuple[str, ...] = ()


class CertificateState(AgentReport, frozen=True):
    """A certificate on a host, named like its file or kubeconfig; times in seconds since 1970.

    authority     who signed it, by common name; `signer` begins that one's key id, which tells two of a name apart
    served        what the program shows that serves with it: this one, another one, or nothing; "": no program does
    served_ends   of the one that is served
    bundled_with  for an additional CA in a CA bundle, the name of the bundle's first CA; otherwise ""
    """

    name: str
    issuer: str
    issuer_key_id: str
    not_before: float
    not_after: float
    served: Literal["", "this", "another", "nothing"] = ""
    served_not_after: float = 0.0
    bundled_with: str = ""


class Pending(AgentReport, frozen=True):
    """One reason why a host has not converged.

    resource   the key of the agent's resource, such as "static-pod etcd"; "" if it is about the whole host
    reason     one CamelCase word for programs; see kubefort.model.reasons
    message    text for people, complete without `resource`
    """

    resource: str
    reason: str
    message: str


class NodeStatus(AgentReport, frozen=True):
    """State of a host for generation `observed_generation`.

    converged   everything the spec asks for was observed to be so
    pending     why the host has not converged: an error first, then work in progress, then the remaining diff
    preflight   at stage enrolled: the checks that did not pass; None: not yet run for this generation
    warnings    what is well, and will not be for long
    """

    observed_generation: int
    converged: bool
    facts: Facts
    conditions: tuple[Condition, ...] = ()
    pending: tuple[Pending, ...] = ()
    preflight: tuple[Check, ...] | None = None
    version: str = ""
    vip: dict[str, object] = {}
    certificates: tuple[CertificateState, ...] = ()
    warnings: tuple[Check, ...] = ()

    def condition(self, name: str) -> Condition | None:
        """The condition of that name."""
        return next((c for c in self.conditions if c.name == name), None)

    def pending_with(self, reason: str) -> tuple[Pending, ...]:
        """Return the pending entries that have this reason."""
        return tuple(each for each in self.pending if each.reason == reason)

    @property
    def healthy(self) -> bool:
        return self.converged and all(c.ok for c in self.conditions)


class Event(AgentReport, frozen=True):
    """Something happened. `time` in seconds since 1970; reason is one CamelCase word, like Kubernetes' events."""

    time: float
    host: str
    reason: str
    message: str
    kind: Literal["Normal", "Warning"] = "Normal"
    diff: tuple[str, ...] = ()
