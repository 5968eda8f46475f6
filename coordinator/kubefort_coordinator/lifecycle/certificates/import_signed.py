"""The operation that imports certificates signed by an external CA. Requesters receive them on their next retry."""

from dataclasses import dataclass
from typing import ClassVar

from kubefort.errors import InvalidInput
from kubefort.model.operations.operation import ImportArguments
from kubefort.model.text import format_names
from kubefort.pki import identity
from kubefort.pki.ca import load_csr

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.operation import OperationType
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase
from kubefort_coordinator.core.pki import external_ca
from kubefort_coordinator.core.state.records.documents import CSRRecord


@dataclass(frozen=True)
class StoreCertificates(Phase):
    """Store all the certificates in one transaction."""

    answers: tuple[CSRRecord, ...] = ()
    name: ClassVar[str] = "store-certificates"

    @property
    def title(self) -> str:
        return f"Store the signed certificates for {format_names([answer.request.name for answer in self.answers])}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        with coordinator.records.transaction():
            for answer in self.answers:
                coordinator.records.put_csr(answer)
        return DONE


def phases(arguments: ImportArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    """Match certificates to CSRs by public key, not by file name. Raises InvalidInput that lists every error."""
    csrs_by_public_key = {
        identity.public_key_hash(load_csr(csr.request.csr)): csr for csr in coordinator.records.csrs()
    }
    answers = []
    errors = []
    for file, text in arguments.certificates.items():
        certificate = identity.load_certificate(text)
        record = csrs_by_public_key.get(identity.public_key_hash(certificate))
        if record is None:
            errors.append(f"{file} does not match any pending CSR")
            continue
        ca = coordinator.credentials.ca(record.request.ca).certificate
        if error := external_ca.validation_error(certificate, record.request.csr, ca, coordinator.clock()):
            errors.append(f"{file} {error}")
        answers.append(CSRRecord(record.host, record.request, external_ca.pem(certificate)))
    if errors:
        raise InvalidInput("\n".join(errors), f"nothing was imported; {external_ca.HINT}")
    return (StoreCertificates(answers=tuple(answers)),)


OPERATION_TYPE = OperationType(
    name="import-certificates",
    arguments=ImportArguments,
    title=lambda arguments: f"Import {len(arguments.certificates)} certificate(s)",
    phases=phases,
)
