"""The stored part of the pod route table. The routes themselves are derived from the host records."""

from __future__ import annotations

from kubefort.model.document import Document


class RoutesRecord(Document, frozen=True):
    """The version of the route table, and its version when the coordinator was last restored from a backup."""

    version: int = 0
    restored_version: int = 0
