"""Decide what to do about a host whose agent is disconnected. No I/O."""

from __future__ import annotations

from dataclasses import dataclass
from math import inf
from typing import Literal

from kubefort.model.reports.health import Life
from kubefort.model.reports.power_refusal import PowerRefusal
from kubefort.model.settings.power import PowerReading
from kubefort.model.text import format_names

Action = Literal["fence", "fence-and-hold", "power-on", "hold", "cycle"]
"""Only "fence" powers the host on afterwards. "hold" records that a host that is off stays off."""

LEASE_STILL_S = 25.0
"""A kubelet renews its lease every 10 seconds."""
SETTLE_S = 30.0
"""Seconds for all agents to find a new leader, for a common failure to show on all hosts, and for a BMC to switch."""
FENCE_WAIT_S = 90.0
"""Seconds for which a host stays off in the hope of a fence, which moves its pods sooner than a boot returns them."""


@dataclass(frozen=True, kw_only=True)
class MissingHostEvidence:
    """What is known about a missing host and its cluster. The defaults mean "unknown" or "no".

    Attributes:
        missing_s, leading_s: For how long this coordinator has missed the host, and has served.
        missing: All hosts that count as missing, including this one.
        connected: The number of hosts whose agents are connected.
        quorum: Why etcd would have no quorum without the host, "" if it would, or None if that is not known yet.
        ready: The status of the node's Ready condition, or "" if the Kubernetes API did not tell.
        lease_still_s: For how long this coordinator has seen the same lease.
        lease_renewed: Whether it has seen the lease change, less than LEASE_STILL_S ago.
        life, witnesses: What the probes from other hosts found, and who found what.
        started_s: The time since the host may have begun a boot that it has not finished.
        spent: Whether the host has had its one unattended power-on.
        may_start: Whether it is known why the host is off: it lost power, or Kubefort switched it off.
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
    quorum: str | None = None
    ready: str = ""
    lease_still_s: float = 0.0
    lease_renewed: bool = False
    life: Life = "unknown"
    witnesses: str = ""
    power: PowerReading | None = None
    started_s: float = inf
    spent: bool = False
    may_start: bool = False
    was_on: bool = False
    pods_remain: bool = False
    reboot_timeout_s: float | None = None

    @property
    def is_off(self) -> bool:
        return self.power is not None and self.power.host_state == "off"

    @property
    def is_unexplained(self) -> bool:
        """Whether the host is off, and a person may have switched it off."""
        return self.is_off and not self.may_start and (self.reboot_timeout_s is None or self.was_on)


def decide(evidence: MissingHostEvidence, *, switch_off: bool = False) -> Action | PowerRefusal:
    """Return what to do now, or why nothing is done. With `switch_off`, only powering on is no alternative."""
    if evidence.reboot_timeout_s is not None:
        return _hung_reboot(evidence, evidence.reboot_timeout_s)
    refusal = _booting(evidence) or _about_cluster(evidence) or _not_gone(evidence) or _about_bmc(evidence)
    if refusal is None:
        return "fence-and-hold" if evidence.spent or evidence.is_unexplained else "fence"
    wait_s = SETTLE_S if refusal.reason in ("TooManyMissing", "QuorumAtRisk") else FENCE_WAIT_S
    stays_off = evidence.is_off and evidence.missing_s >= wait_s
    if switch_off or not stays_off or refusal.reason in ("Booting", "SignsOfLife"):
        return refusal
    if evidence.is_unexplained and not evidence.spent:  # a coordinator that has just started may still find a reason
        return "hold" if evidence.leading_s >= FENCE_WAIT_S else refusal
    return "hold" if evidence.spent else refusal if evidence.pods_remain else "power-on"


def _hung_reboot(evidence: MissingHostEvidence, timeout_s: float) -> Action | PowerRefusal:
    """The probes do not count here: a host that hangs while it shuts down or boots often has a running kernel."""
    if evidence.missing_s < timeout_s:
        return PowerRefusal("Rebooting", f"it is rebooting, and gets one power cycle after {timeout_s:.0f} s")
    if evidence.is_off and not evidence.lease_renewed and not evidence.pods_remain:
        return "hold" if evidence.is_unexplained else "power-on"
    return _about_cluster(evidence) or _kubelet(evidence) or _about_bmc(evidence) or "cycle"


def _booting(evidence: MissingHostEvidence) -> PowerRefusal | None:
    if evidence.started_s < (SETTLE_S if evidence.is_off else evidence.boot_timeout_s):
        return PowerRefusal("Booting", f"it may be booting, which can take {evidence.boot_timeout_s:.0f} s")
    return None


def _about_cluster(evidence: MissingHostEvidence) -> PowerRefusal | None:
    """Return what forbids switching any host off, whatever the host's own state is."""
    missing = evidence.missing
    limit = evidence.max_missing
    if evidence.leading_s < SETTLE_S:
        return PowerRefusal("JustElected", f"this coordinator has served for less than {SETTLE_S:.0f} s")
    if len(missing) > limit:
        message = f"{len(missing)} hosts are missing ({format_names(missing)}), and fencing.maxMissing is {limit}"
        return PowerRefusal("TooManyMissing", message, f"check the network; {_by_hand(evidence)}")
    if evidence.connected <= len(missing):
        total = evidence.connected + len(missing)
        message = f"the coordinator may be cut off: it reaches only {evidence.connected} of {total} hosts"
        return PowerRefusal("MayBeCutOff", message, f"check the network; {_by_hand(evidence)}")
    if evidence.quorum:
        return PowerRefusal("QuorumAtRisk", evidence.quorum, "run `kfctl doctor`")
    return None


def _kubelet(evidence: MissingHostEvidence) -> PowerRefusal | None:
    if evidence.lease_renewed:
        return PowerRefusal("SignsOfLife", "its kubelet renews its lease", _agent_hint(evidence))
    if not evidence.ready:
        return PowerRefusal("NoEvidence", "the Kubernetes API does not report its node and lease", "run `kfctl doctor`")
    if evidence.ready != "Unknown":
        return PowerRefusal("NoEvidence", f"Kubernetes reports Ready={evidence.ready} for its node, and not Unknown")
    if evidence.lease_still_s < LEASE_STILL_S:
        return PowerRefusal("NoEvidence", f"its lease has been watched for less than {LEASE_STILL_S:.0f} s")
    if evidence.quorum is None:
        return PowerRefusal("NoEvidence", "etcd has not been checked yet")
    return None


def _not_gone(evidence: MissingHostEvidence) -> PowerRefusal | None:
    if evidence.life == "alive":
        return PowerRefusal("SignsOfLife", f"it answers other hosts ({evidence.witnesses})", _agent_hint(evidence))
    if refusal := _kubelet(evidence):
        return refusal
    if evidence.life != "gone":
        message = f"other hosts do not confirm that it is gone ({evidence.witnesses or 'none has answered yet'})"
        return PowerRefusal("NoEvidence", message, _by_hand(evidence))
    return None


def _about_bmc(evidence: MissingHostEvidence) -> PowerRefusal | None:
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


def _by_hand(evidence: MissingHostEvidence) -> str:
    return f"if the host is dead, run `kfctl node fence {evidence.host}`"


def _agent_hint(evidence: MissingHostEvidence) -> str:
    return f"on {evidence.host}, run `systemctl status kubefort-agent kubelet`"
