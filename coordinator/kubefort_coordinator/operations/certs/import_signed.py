"""Certificates come back from an external CA; whoever asked for one finds it at his next try."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from kubefort.errors import InvalidInput
from kubefort.model.operation import ImportArguments
from kubefort.pki import identity
from kubefort.pki.ca import load_request

from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.engine.operation import Kind
from kubefort_coordinator.engine.phase import DONE, Outcome, Phase
from kubefort_coordinator.pki import external_ca
from kubefort_coordinator.state.records import RequestRecord
from kubefort_coordinator.util.text import listed


@dataclass(frozen=True)
class KeepAnswers(Phase):
    """All of them, or none."""

    answers: tuple[RequestRecord, ...] = ()
    name: ClassVar[str] = "keep-answers"

    @property
    def title(self) -> str:
        return f"Take the certificates of {listed([each.asked.name for each in self.answers])}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        with coordinator.records.transaction():
            for each in self.answers:
                coordinator.records.put_request(each)
        return DONE


def phases(arguments: ImportArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    """Each certificate is told by its key, whatever its file is called. Raises InvalidInput that lists all faults."""
    requests = {identity.pin_of(load_request(each.asked.request)): each for each in coordinator.records.requests()}
    answers, faults = [], []
    for file, text in arguments.certificates.items():
        found = identity.load_certificate(text)
        record = requests.get(identity.pin_of(found))
        if record is None:
            faults.append(f"{file} is for a key that nobody asks for (any more)")
            continue
        authority = coordinator.credentials.ca(record.asked.authority).certificate
        if fault := external_ca.fault(found, record.asked.request, authority, coordinator.clock()):
            faults.append(f"{file} {fault}")
        answers.append(RequestRecord(record.host, record.asked, external_ca.pem(found)))
    if faults:
        raise InvalidInput("\n".join(faults), f"none was taken; {external_ca.HINT}")
    return (KeepAnswers(answers=tuple(answers)),)


KIND = Kind(
    name="import-certificates",
    arguments=ImportArguments,
    title=lambda arguments: f"Import {len(arguments.certificates)} certificate(s)",
    hosts=lambda arguments: (),
    phases=phases,
)
