"""Decode the documents in kfctl's requests."""

import kubefort
from kubefort.errors import InvalidInput
from kubefort.model import document


def decode_request[T](data: bytes, kind: type[T], what: str) -> T:
    """Decode a document from kfctl. Raises InvalidInput that names the version to install if a field is unknown.

    kfctl builds these documents from its own types, so only another version sends a field that this one lacks.
    """
    try:
        return document.decode(data, kind, what)
    except document.Undecodable as error:
        version = kubefort.__version__
        hint = f"install kfctl {version}, the version of the coordinator"
        if unknown := document.unknown_field(error.message):
            raise InvalidInput(f"this kfctl sent `{unknown}`, which Kubefort {version} does not have", hint) from error
        raise InvalidInput(error.message, f"if kfctl has another version, {hint}") from error
