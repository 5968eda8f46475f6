"""The members of the etcd cluster, as the coordinator finds them when asked."""

from kubefort.model.document import Document


class EtcdMember(Document, frozen=True):
    """An etcd member.

    Attributes:
        host: The host that runs the member, or "" if Kubefort does not manage it.
        healthy: The member responds, has a leader, and reports no error or alarm. Otherwise, `problem` says why not.
        unknown: The member did not answer in time, and its host's agent has found no fault.
        db_size: The size of the database in bytes.
        full: The member reports the alarm NOSPACE, its own or another member's.
    """

    name: str
    host: str = ""
    healthy: bool = False
    leader: bool = False
    learner: bool = False
    version: str = ""
    db_size: int = 0
    raft_index: int = 0
    problem: str = ""
    unknown: bool = False
    full: bool = False


class EtcdStatus(Document, frozen=True):
    """The members by name. Without a quorum, etcd cannot list them, so these are the members that Kubefort expects."""

    members: tuple[EtcdMember, ...] = ()
