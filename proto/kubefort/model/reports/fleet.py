"""Select the hosts of an overview, so that no caller needs the status of every host."""

from typing import Annotated, Literal, get_args

import msgspec

from kubefort.model.document import Document
from kubefort.model.reports.overview import Absence, HostState

STATES: tuple[HostState, ...] = get_args(HostState)
"""All states of a host, the worst first."""
ABSENCES: tuple[HostState, ...] = get_args(Absence)
DISCONNECTED: tuple[HostState, ...] = ("Unreachable", *ABSENCES)
_Count = Annotated[int, msgspec.Meta(ge=0)]


class HostQuery(Document, frozen=True):
    """Selects the hosts of an overview. A host must match every field that is set.

    The result lists unhealthy hosts first (see STATES). Within a state, hosts with a finding come first, then
    control-plane hosts, and then the enrolment order applies.

    Attributes:
        selector: A label selector in kubectl's syntax, for the labels that an operator set.
        contains: A part of the name.
        brief: Leave out the status of the selected hosts, which is most of their size.
        limit: The most hosts to return after skipping `offset`. None returns all, and 0 none.
    """

    names: tuple[str, ...] = ()
    selector: str = ""
    role: Literal["", "control-plane", "worker"] = ""
    states: tuple[HostState, ...] = ()
    contains: str = ""
    offset: _Count = 0
    limit: _Count | None = None
    machine_id: str = ""
    brief: bool = False


ALL_HOSTS = HostQuery()
NO_HOSTS = HostQuery(limit=0)
CONTROL_PLANES = HostQuery(role="control-plane")
BRIEF_HOSTS = HostQuery(brief=True)
