"""Evidence in; an action, or the reason of a refusal, out."""

from dataclasses import replace
from typing import Any

import pytest
from kubefort.model.settings.power import PowerReading
from kubefort_coordinator.features.power.decision import MissingHostEvidence, decide

ON, OFF = PowerReading("on", "matches", trusted=True), PowerReading("off", "matches", trusted=True)
FROZEN = MissingHostEvidence(
    host="w1",
    missing_s=40.0,
    leading_s=1000.0,
    missing=("w1",),
    max_missing=1,
    connected=4,
    boot_timeout_s=1200.0,
    quorum_checked=True,
    ready="Unknown",
    lease_still_s=40.0,
    life="gone",
    power=ON,
    has_reason_to_be_off=True,
)
TWO = {"missing": ("w1", "w2"), "connected": 3}
HUNG = {"reboot_timeout_s": 600.0, "missing_s": 600.0}
NO_API = {"ready": None, "lease_still_s": 0.0}

CASES: list[tuple[dict[str, Any], str]] = [
    ({}, "fence"),
    ({"power": OFF}, "fence"),
    ({"power_on_used": True}, "fence-and-hold"),
    ({**TWO, "max_missing": 2}, "fence"),
    # Each piece of evidence is necessary.
    ({"ready": "True"}, "NoEvidence"),
    ({"ready": "False"}, "NoEvidence"),
    (NO_API, "NoEvidence"),
    ({"lease_still_s": 24.0}, "NoEvidence"),
    ({"lease_renewed": True}, "SignsOfLife"),
    ({"life": "alive"}, "SignsOfLife"),
    ({"life": "unknown"}, "NoEvidence"),
    ({"quorum_checked": False}, "NoEvidence"),
    ({"power": None}, "NoEvidence"),
    ({"power": PowerReading(failure="unreachable")}, "BMCUnconfirmed"),
    ({"power": PowerReading("on", "unknown")}, "BMCUnconfirmed"),
    ({"power": PowerReading("on", "differs")}, "WrongBMC"),
    (TWO, "TooManyMissing"),
    ({"connected": 1}, "MayBeCutOff"),
    ({**TWO, "max_missing": 9, "connected": 2}, "MayBeCutOff"),
    ({"leading_s": 29.0}, "JustElected"),
    ({"quorum_blocker": "no quorum"}, "QuorumAtRisk"),
    # A boot takes time, but not if the host is off.
    ({"started_s": 1199.0, "power_on_used": True}, "Booting"),
    ({"started_s": 1200.0, "power_on_used": True}, "fence-and-hold"),
    ({"started_s": 5.0, "power_on_used": True, "power": OFF, "missing_s": 200.0}, "Booting"),
    ({"started_s": 30.0, "power_on_used": True, "power": OFF}, "fence-and-hold"),
    # A host that is off and cannot be fenced is only powered on.
    ({**TWO, **NO_API, "power": OFF, "life": "unknown"}, "power-on"),
    ({**TWO, "power": OFF, "missing_s": 29.0}, "TooManyMissing"),
    ({**NO_API, "power": OFF, "quorum_blocker": "no quorum"}, "power-on"),
    ({"power": OFF, "ready": "True", "missing_s": 89.0}, "NoEvidence"),
    ({**NO_API, "power": OFF, "missing_s": 90.0}, "power-on"),
    ({"power": OFF, "lease_renewed": True, "missing_s": 90.0}, "SignsOfLife"),
    ({**TWO, "power": PowerReading("off", "differs")}, "TooManyMissing"),
    ({**TWO, "power": PowerReading("off", "unknown")}, "TooManyMissing"),
    ({**TWO, "power": OFF, "pods_remain": True}, "TooManyMissing"),
    ({**TWO, "power": OFF, "power_on_used": True}, "hold"),
    # A person may have switched it off.
    ({"has_reason_to_be_off": False}, "fence"),
    ({"has_reason_to_be_off": False, "power": OFF}, "fence-and-hold"),
    ({**TWO, "has_reason_to_be_off": False, "power": OFF}, "hold"),
    ({**TWO, "has_reason_to_be_off": False, "power": OFF, "leading_s": 89.0}, "TooManyMissing"),
    # A reboot.
    ({**HUNG, "missing_s": 599.0}, "Rebooting"),
    ({**HUNG, **TWO, "missing_s": 599.0, "power": OFF}, "Rebooting"),
    (HUNG, "cycle"),
    ({**HUNG, "life": "alive"}, "cycle"),
    ({**HUNG, "lease_renewed": True}, "SignsOfLife"),
    ({**HUNG, **NO_API}, "NoEvidence"),
    ({**HUNG, **TWO}, "TooManyMissing"),
    ({**HUNG, **TWO, **NO_API, "power": OFF}, "power-on"),
    ({**HUNG, "power": PowerReading("on", "differs")}, "WrongBMC"),
]


@pytest.mark.parametrize(("changes", "expected"), CASES)
def test_decision(changes: dict[str, Any], expected: str) -> None:
    decision = decide(replace(FROZEN, **changes))
    assert (decision if isinstance(decision, str) else decision.reason) == expected
