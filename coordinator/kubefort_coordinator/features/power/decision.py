"""Decide what to do about a host whose agent is disconnected. No I/O."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Literal

from kubefort.model.reports.health import Life
from kubefort.model.reports.power_refusal import PowerRefusal
from kubefort.model.settings.power import PowerReading
from kubefort.model.text import format_names

Action = Literal["fence", "fence-and-hold", "power-on", "hold", "cycle"]
"""What to do about a missing host.

"fence" switches it off, moves its pods and powers it on again. "fence-and-hold" does the same, but leaves it off.
"hold" records that a host that is off stays off. "cycle" switches it off and on, without moving its pods.
"""

LEASE_STILL_S = 25.0
"""A kubelet renews its lease every 10 seconds."""
SETTLE_S = 30.0
"""Seconds for all agents to find a new leader, for a common failure to show on all hosts, and for a BMC to switch."""
FENCE_WAIT_S = 90.0
"""Seconds for which a host stays off in the hope of a fence, which moves its pods sooner than a boot returns them."""


INCOMPLETE_EVIDENCE = ("NoEvidence", "JustElected")
"""The reasons for a refusal that mean that the evidence is still being collected."""


@dataclass(frozen=True, kw_only=True)
class MissingHostEvidence:
    """What is known about a missing host and its cluster. The defaults mean "unknown" or "no".

    Attributes:
        missing_s: For how long this coordinator has missed the host.
        leading_s: For how long this coordinator has served.
        missing: All hosts that count as missing, including this one.
        connected: The number of hosts whose agents are connected.
        quorum_checked: Whether etcd has been asked if it has a quorum without the host.
        quorum_blocker: Why it has none, or None.
        ready: The status of the node's Ready condition, or None if the Kubernetes API did not tell.
        lease_still_s: For how long this coordinator has seen the same lease.
        lease_renewed: Whether it has seen the lease change, less than LEASE_STILL_S ago.
        life, witnesses: What the probes from other hosts found, and who found what.
        started_s: The time since the host may have begun a boot that it has not finished, or None if it began none.
        power_on_used: Whether the host has had its one unattended power-on.
        has_reason_to_be_off: Whether it is known why the host is off: it lost power, or Kubefort switched it off.
        was_on: Whether it is held off, or its BMC has shown it on during this absence, so no reboot left it off.
        pods_remain: Whether the host has been fenced, and its old pods are not gone yet.
        reboot_timeout_s: The time that the host has for a reboot that it began, or None if it began none.
    """

    host: str
    missing_s: float
    leading_s: float
    missing: tuple[str, ...]
    max_missing: int
    connected: int
    boot_timeout_s: float
    quorum_checked: bool = False
    quorum_blocker: str | None = None
    ready: str | None = None
    lease_still_s: float = 0.0
    lease_renewed: bool = False
    life: Life = "unknown"
    witnesses: str = ""
    power: PowerReading | None = None
    started_s: float | None = None
    power_on_used: bool = False
    has_reason_to_be_off: bool = False
    was_on: bool = False
    pods_remain: bool = False
    reboot_timeout_s: float | None = None

    @property
    def is_off(self) -> bool:
        return self.power is not None and self.power.host_state == "off"

    @property
    def is_unexplained(self) -> bool:
        """Whether the host is off, and a person may have switched it off."""
        if not self.is_off or self.has_reason_to_be_off:
            return False
        was_left_off_by_reboot = self.reboot_timeout_s is not None and not self.was_on
        return not was_left_off_by_reboot


def decide(evidence: MissingHostEvidence, *, switch_off: bool = False) -> Action | PowerRefusal:
    """Return what to do now, or why nothing is done.

    Pass `switch_off` if the caller is about to cut the power. A refusal to fence is then returned as it is, instead of
    being replaced by "power-on" or "hold".
    """
    if evidence.reboot_timeout_s is not None:
        return _decide_during_reboot(evidence, evidence.reboot_timeout_s)

    refusal = _first_refusal(evidence, [_booting_refusal, _cluster_refusal, _signs_of_life_refusal, _bmc_refusal])
    if refusal is None:
        if evidence.power_on_used or evidence.is_unexplained:
            return "fence-and-hold"
        return "fence"
    if switch_off:
        return refusal
    return _decide_without_fence(evidence, refusal)


def _decide_without_fence(evidence: MissingHostEvidence, refusal: PowerRefusal) -> Action | PowerRefusal:
    """Decide about a host that cannot be fenced because of `refusal`. If it is off, it may still be powered on."""
    if not evidence.is_off or refusal.reason in ("Booting", "SignsOfLife"):
        return refusal
    # The host stays off for a while in the hope of a fence. There is little hope if the whole cluster is affected.
    wait_s = SETTLE_S if refusal.reason in ("TooManyMissing", "QuorumAtRisk") else FENCE_WAIT_S
    if evidence.missing_s < wait_s:
        return refusal

    if evidence.power_on_used:
        return "hold"
    if evidence.is_unexplained:
        # A coordinator that has just started may still find out why the host is off.
        return "hold" if evidence.leading_s >= FENCE_WAIT_S else refusal
    if evidence.pods_remain:
        return refusal
    return "power-on"


def _decide_during_reboot(evidence: MissingHostEvidence, timeout_s: float) -> Action | PowerRefusal:
    """Decide about a host that began a reboot, which it must finish within `timeout_s`."""
    if evidence.missing_s < timeout_s:
        return PowerRefusal("Rebooting", f"it is rebooting, and gets one power cycle after {timeout_s:.0f} s")
    if evidence.is_off and not evidence.lease_renewed and not evidence.pods_remain:
        return "hold" if evidence.is_unexplained else "power-on"

    # The probes do not count here: a host that hangs while it shuts down or boots often has a running kernel.
    refusal = _first_refusal(evidence, [_cluster_refusal, _kubelet_refusal, _bmc_refusal])
    if refusal is not None:
        return refusal
    return "cycle"


def _first_refusal(
    evidence: MissingHostEvidence, rules: Iterable[Callable[[MissingHostEvidence], PowerRefusal | None]]
) -> PowerRefusal | None:
    """Return the refusal of the first rule that has one, or None if all allow switching the host off."""
    for rule in rules:
        if refusal := rule(evidence):
            return refusal
    return None


def _booting_refusal(evidence: MissingHostEvidence) -> PowerRefusal | None:
    """Refuse while the host may still be booting. One that is off only gets the time that its BMC needs to switch."""
    allowed_s = SETTLE_S if evidence.is_off else evidence.boot_timeout_s
    if evidence.started_s is not None and evidence.started_s < allowed_s:
        return PowerRefusal("Booting", f"it may be booting, which can take {evidence.boot_timeout_s:.0f} s")
    return None


def _cluster_refusal(evidence: MissingHostEvidence) -> PowerRefusal | None:
    """Return what forbids switching any host off, whatever the host's own state is."""
    missing = evidence.missing
    limit = evidence.max_missing
    if evidence.leading_s < SETTLE_S:
        return PowerRefusal("JustElected", f"this coordinator has served for less than {SETTLE_S:.0f} s")
    if len(missing) > limit:
        message = f"{len(missing)} hosts are missing ({format_names(missing)}), and fencing.maxMissing is {limit}"
        return PowerRefusal("TooManyMissing", message, f"check the network; {_manual_fence_hint(evidence)}")
    if evidence.connected <= len(missing):
        total = evidence.connected + len(missing)
        message = f"the coordinator may be cut off: it reaches only {evidence.connected} of {total} hosts"
        return PowerRefusal("MayBeCutOff", message, f"check the network; {_manual_fence_hint(evidence)}")
    if evidence.quorum_blocker:
        return PowerRefusal("QuorumAtRisk", evidence.quorum_blocker, "run `kfctl doctor`")
    return None


def _kubelet_refusal(evidence: MissingHostEvidence) -> PowerRefusal | None:
    """Refuse unless Kubernetes has lost contact with the host's kubelet, and etcd has been checked."""
    if evidence.lease_renewed:
        return PowerRefusal("SignsOfLife", "its kubelet renews its lease", _agent_hint(evidence))
    if not evidence.ready:
        return PowerRefusal("NoEvidence", "the Kubernetes API does not report its node and lease", "run `kfctl doctor`")
    if evidence.ready != "Unknown":
        return PowerRefusal("NoEvidence", f"Kubernetes reports Ready={evidence.ready} for its node, and not Unknown")
    if evidence.lease_still_s < LEASE_STILL_S:
        return PowerRefusal("NoEvidence", f"its lease has been watched for less than {LEASE_STILL_S:.0f} s")
    if not evidence.quorum_checked:
        return PowerRefusal("NoEvidence", "etcd has not been checked yet")
    return None


def _signs_of_life_refusal(evidence: MissingHostEvidence) -> PowerRefusal | None:
    """Refuse unless the host's kubelet is silent, and the probes from other hosts confirm that the host is gone."""
    if evidence.life == "alive":
        return PowerRefusal("SignsOfLife", f"it answers other hosts ({evidence.witnesses})", _agent_hint(evidence))
    if refusal := _kubelet_refusal(evidence):
        return refusal
    if evidence.life != "gone":
        message = f"other hosts do not confirm that it is gone ({evidence.witnesses or 'none has answered yet'})"
        return PowerRefusal("NoEvidence", message, _manual_fence_hint(evidence))
    return None


def _bmc_refusal(evidence: MissingHostEvidence) -> PowerRefusal | None:
    """Refuse unless the BMC belongs to the host and reports its power state."""
    power = evidence.power
    if power is None:
        return PowerRefusal("NoEvidence", "its BMC has not been read yet")
    hint = f"run `kfctl node power status {evidence.host}`"
    if power.identity == "differs":
        return PowerRefusal("WrongBMC", f"its BMC belongs to another machine ({power.message})", hint)
    if power.host_state == "unknown":
        return PowerRefusal(
            "BMCUnconfirmed", f"its BMC does not confirm its power ({power.message or 'no state'})", hint
        )
    return None


def _manual_fence_hint(evidence: MissingHostEvidence) -> str:
    return f"if the host is dead, run `kfctl node fence {evidence.host}`"


def _agent_hint(evidence: MissingHostEvidence) -> str:
    return f"on {evidence.host}, run `systemctl status kubefort-agent kubelet`"
