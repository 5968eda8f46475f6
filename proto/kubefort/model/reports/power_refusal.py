"""Why the coordinator does not fence or power on a missing host by itself."""

from typing import Literal

from kubefort.model.document import Document

RefusalReason = Literal[
    "Unconfirmed",
    "BeforeRestore",
    "Revoked",
    "OwnHost",
    "SwitchedOff",
    "Paused",
    "InOperation",
    "Rebooting",
    "Booting",
    "HeldOff",
    "TooManyMissing",
    "MayBeCutOff",
    "JustElected",
    "QuorumAtRisk",
    "SignsOfLife",
    "NoEvidence",
    "WrongBMC",
    "BMCUnconfirmed",
    "AttemptFailed",
]


class PowerRefusal(Document, frozen=True):
    """`message` completes "HOST is not fenced: ...". `hint` says what to run, or is empty if waiting is enough."""

    reason: RefusalReason
    message: str
    hint: str = ""
