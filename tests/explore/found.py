"""Sequences that once ended in a dead end or broke a promise, shortened. steps.py explains the lines."""

from typing import NamedTuple

RESTORE = "kfctl restore --snapshot NEWEST --discard-current-data"
UPGRADE = "kfctl upgrade apply v1.35.6"
ETCD_FLAG = 'apply {"components": {"etcd": {"extraArgs": {"quota-backend-bytes": "4000000000"}}}}'
WAITS = "waits until the operations have ended"
LEARNER = ("break etcd cp3", RESTORE, "phases 8", UPGRADE, "corrupt cp1")


class Case(NamedTuple):
    """`fix` is a part of a line of the operator's log, or "" if any way back will do.

    With `apart`, the only coordinator runs on a machine of its own.
    """

    control_planes: int
    lines: tuple[str, ...]
    fix: str
    apart: bool = False


_WITH_A_COORDINATOR_APART = {
    "a worker stays away": Case(3, ("lose w1",), "kfctl node remove w1 --force --no-drain"),
    "the quorum stays away": Case(3, ("lose cp2", "lose cp3"), "kfctl restore --lost cp2,cp3"),
    "a join is aborted": Case(
        3,
        ("join n5 control-plane", "phases 3", "kfctl operation abort join-3"),
        "JoinUnfinished: kfctl operation resume",
    ),
    "the rotation of a key without a CA is aborted": Case(
        3, ("kfctl certs rotate sa-key", "phases 3", "kfctl operation abort rotate-3"), "kfctl certs rotate sa-key"
    ),
    "a rotation waits for pods that have no node": Case(
        1, ("lose w1", "lose w2", "kfctl certs rotate ca", "settle"), "--no-restart-workloads"
    ),
    "an upgrade waits for pods that have no node": Case(1, (UPGRADE, "lose w2", "lose w1"), "kfctl upgrade apply"),
    "the only member exits at the new version": Case(1, ("break-new etcd cp1", UPGRADE), "kfctl upgrade rollback"),
    "all members exit because of a flag": Case(
        3, (ETCD_FLAG, "settle", *(f"break-flags etcd cp{n}" for n in (1, 2, 3))), "EtcdQuorumLost: apply"
    ),
    "two members exit because of a flag": Case(
        3, (ETCD_FLAG, "settle", "break-flags etcd cp1", "break-flags etcd cp3"), "EtcdQuorumLost: apply"
    ),
    "a restore brings back the node of a removed host": Case(
        3, ("kfctl node remove w2", "settle", RESTORE), "kubectl delete node w2"
    ),
    "an aborted restore leaves a learner": Case(
        3,
        ("break etcd cp2", RESTORE, "settle", "kfctl operation abort etcd-restore-3"),
        "kfctl etcd rebuild cp2 --force",
    ),
    "a paused restore loses its quorum": Case(
        3,
        (RESTORE, "phases 3", "kfctl operation pause etcd-restore-3", "settle", "lose cp2"),
        "kfctl restore --lost cp2 --from-host cp1",
    ),
    "a joining host is lost with the only member's data": Case(
        1,
        ("join n3 control-plane", "phases 3", "corrupt cp1", "settle", "lose n3"),
        "restore --lost n3 --snapshot",
    ),
    "a member fails while the leadership moves": Case(
        3,
        (
            *(UPGRADE, "settle", "corrupt cp2", "kfctl upgrade apply v1.36.2", "phases 32", "corrupt cp1", "phases 3"),
            *("kfctl upgrade apply v1.36.2 --on-unreachable=skip", "phases 8", "corrupt cp1", "phases 14"),
        ),
        "",
    ),
    "a host is paused for days": Case(3, ("kfctl node pause cp2 --duration=36h", "days 1"), "kfctl node unpause cp2"),
    "the only member is paused and corrupt, and snapshots keep failing": Case(
        1, ("kfctl node pause cp1 --duration=36h", "corrupt cp1", "days 1"), "EtcdQuorumLost: kfctl node unpause cp1"
    ),
    "a member is corrupt again while its rebuild waits for the node": Case(
        3, ("break kubelet cp2", "corrupt cp2", "phases 14", "corrupt cp2"), "kfctl etcd rebuild cp2"
    ),
    "the first member of a restore exits while a learner joins": Case(
        3, (RESTORE, RESTORE, "break etcd cp1"), "ComponentUnhealthy: repair etcd cp1"
    ),
    "the last old member is rebuilt at the new version before a rollback": Case(
        3,
        ("break-new etcd cp1", UPGRADE, "settle", "corrupt cp1", "settle", "kfctl upgrade rollback"),
        "resume upgrade",
    ),
    "all data is lost, also what an aborted restore has restored": Case(
        3,
        (
            *("corrupt cp1", "corrupt cp2", "corrupt cp3", RESTORE),
            *("kfctl operation abort etcd-restore-3", "settle", "corrupt cp1"),
        ),
        "kfctl restore --snapshot",
    ),
    "the restored data is lost, and doctor advises the restore that was aborted": Case(
        3,
        (
            *("die cp1", 'apply {"components": {"kube-apiserver": {"extraArgs": {"event-ttl": "2h"}}}}', "phases 8"),
            *("kfctl node remove w1 --force --no-drain", "kfctl node remove cp1 --force", "break kubelet cp2"),
            *(f"{UPGRADE} --on-unreachable=skip", "phases 22", ETCD_FLAG, "phases 3", "days 1", "corrupt cp3"),
            *("kfctl upgrade rollback", "phases 8", RESTORE, "kfctl operation abort etcd-restore-13", "phases 32"),
            "corrupt cp2",
        ),
        "EtcdDataUnexpected: kfctl restore --snapshot",
    ),
    "the member of an aborted join keeps the quorum": Case(
        3,
        (
            *("join n5 control-plane", "settle", "join n6 control-plane", "phases 3"),
            *("kfctl operation abort join-4", "settle", "corrupt cp1", "corrupt cp2"),
        ),
        "JoinUnfinished",
    ),
    "a member is corrupt while an upgrade waits": Case(3, (f"{UPGRADE} --window=02:00-05:00", "corrupt cp2"), WAITS),
    "a host joins while the upgrade of a component waits": Case(
        1, (f"{UPGRADE} --component=etcd --window=02:00-05:00", "settle", "join n3 worker"), WAITS
    ),
    "a host is removed while a reboot waits": Case(
        1, ("kfctl node reboot --all --window=02:00-05:00", "settle", "kfctl node remove w2"), WAITS
    ),
    "a host is removed while a rotation waits": Case(
        1, ("kfctl certs rotate ca --window=02:00-05:00", "settle", "kfctl node remove w2"), WAITS
    ),
    "members join while a change of etcd is paused": Case(
        1,
        (
            ETCD_FLAG,
            *("kfctl operation pause configure-3", "settle", "join n3 control-plane", "join n4 control-plane"),
        ),
        "OperationPaused: kfctl operation resume",
    ),
    "a rotation starts without a member that the quorum needs when it returns": Case(
        3, ("die cp1", "settle", "kfctl certs rotate ca", "settle", "corrupt cp3", "settle"), "return cp1"
    ),
    "the host of a restore dies, and returns with the older data": Case(
        1, ("phases 8", RESTORE, "die cp1", "settle", "return cp1", "days 1"), "kfctl accept-data --etcd"
    ),
    "one of two voters is corrupt while a restore adds a learner": Case(3, LEARNER, "kfctl restore --from-host cp2"),
}
_BY_DEFAULT = {
    "the leader on the first host is lost": Case(3, ("lose cp1",), "on cp2 kfctl node remove cp1 --force --no-drain"),
    "the leader is lost with the quorum": Case(3, ("lose cp1", "lose cp2"), "on cp3 kfctl restore --lost cp1,cp2"),
    "the leader is in the minority": Case(3, (UPGRADE, "phases 8", "isolate cp1,w1"), "heal"),
    "a host that was removed while it was away returns with its coordinator": Case(
        3,
        (
            *("die cp1", "settle", "kfctl node remove cp1 --force --no-drain", "settle", "return cp1", "settle"),
            *("crash-leader", "settle", "crash-leader"),
        ),
        "",
    ),
    "the last coordinator is on a host where kfctl has never run": Case(
        3, ("kfctl node remove cp2 --force --no-drain", "kfctl node remove cp1 --force"), ""
    ),
    "the quorum is lost while a host that joins has no coordinator yet": Case(
        3, ("lose cp1", "phases 32", "join n5 control-plane", "lose cp2"), "take-over --without cp1,cp2,n5"
    ),
    "etcd loses its quorum while a host that joins has no coordinator yet": Case(
        3,
        ("kfctl node pause cp1 --duration=36h", "corrupt cp1", "join n5 control-plane", "phases 8", "lose cp2"),
        "take-over --without cp2,n5",
    ),
    "a worker returns when the leader is on a host that joined after it left": Case(
        3,
        (
            *("die w1", "settle", "join n5 control-plane", "settle"),
            *(line for n in (1, 2, 3) for line in (f"kfctl node remove cp{n} --force", "settle")),
        ),
        "return w1",
    ),
    "one member is corrupt and the host of another is off": Case(3, ("corrupt cp1", "die cp2"), "return cp2"),
    "the new etcd crashes on the second of two members": Case(
        3,
        ("lose cp1", "settle", "kfctl node remove cp1 --force --no-drain", "settle", "break-new etcd cp2", UPGRADE),
        "kfctl upgrade rollback",
    ),
    "a host is cut off just before its restart, and returns when the quorum needs it": Case(
        3, ("isolate cp2", ETCD_FLAG, "settle", "isolate cp1,w2", "phases 14"), "heal"
    ),
    "snapshots keep failing while the only host is paused in a restore": Case(
        1,
        ("lose w1", "lose w2", "phases 32", RESTORE, "kfctl node pause cp1 --duration=36h", "die cp1"),
        "kfctl node unpause cp1",
    ),
    "the only voter of a restore is lost while both other hosts are learners": Case(
        3,
        (
            *("join n5 worker", "days 1", "kfctl node reboot --all", "phases 3", "kfctl operation pause reboot-8"),
            *("phases 8", UPGRADE, "isolate cp1", "phases 14", f"{RESTORE} --lost cp1", "phases 3", "lose cp2"),
        ),
        "--lost cp2 --snapshot",
    ),
    "the only intact member is on a host that has not finished joining, and is cut off": Case(
        1,
        (
            "join n3 control-plane",
            "phases 3",
            "corrupt cp1",
            "phases 32",
            "kfctl operation abort join-3",
            "isolate cp1",
        ),
        "heal",
    ),
    "a host is cut off before its new replica has any state": Case(
        3, (RESTORE, "phases 14", "isolate cp2", "die cp1"), "heal"
    ),
    "the second member becomes corrupt before its host has finished joining": Case(
        1,
        ("lose w1", UPGRADE, "phases 3", RESTORE, "phases 3", "join n4 control-plane", "phases 8", "corrupt n4"),
        "kfctl restore",
    ),
    "the leader's host is removed by force during a restore": Case(
        3, ("settle", f"{RESTORE} --lost cp2", "kfctl node remove cp1 --force", "join n5 control-plane"), ""
    ),
    "the only coordinator's host is removed, and a new one joins": Case(
        3,
        (
            *("lose cp2", "settle", f"{RESTORE} --lost cp2", "settle", "kfctl node remove cp1 --force", "settle"),
            *("join n5 control-plane", "settle"),
        ),
        "",
    ),
    "a flag stops etcd under three coordinators": Case(
        3, (ETCD_FLAG, "settle", *(f"break-flags etcd cp{n}" for n in (1, 2, 3))), "kfctl coordinator take-over"
    ),
    "one of two voters is corrupt while a restore on its host adds a learner": Case(3, LEARNER, "kfctl restore"),
    "the only node reboots while two hosts wait for their join": Case(
        1,
        (
            *("kfctl node reboot w2", "settle", "crash-leader", "phases 8", "kfctl node reboot cp1", "settle"),
            *("kfctl node remove w1", "phases 22", "block-drain", "kfctl node remove w2 --force --no-drain"),
            *("phases 22", f"{UPGRADE} --on-unreachable=skip", "crash-leader", "block-drain", "phases 14"),
            *("kfctl node reboot --all --window=02:00-05:00",) * 2,
            *("join n3 control-plane", "phases 22", "join n4 worker", "phases 22"),
        ),
        WAITS,
    ),
    "the only copy of the state that survives lacks a host that has joined": Case(
        3,
        ("isolate cp3", "phases 3", "join n5 worker", "lose cp2", "phases 3", "lose cp1", "isolate w1"),
        "HostDiverged: rejoin n5",
    ),
}
FOUND = {name: case._replace(apart=True) for name, case in _WITH_A_COORDINATOR_APART.items()} | _BY_DEFAULT

REPLAYED = (
    (
        *("block-drain", "phases 22", "kfctl node reboot cp2", "phases 22"),
        *("crash-leader", "phases 32", "block-drain", "phases 3"),
    ),
    ("block-drain", "phases 32", "corrupt cp2", "phases 32", "block-drain", "phases 8", "block-drain"),
    ("die cp3", "phases 32", "block-drain", "phases 22", "die w2", "crash-leader", "phases 3"),
    (f"{UPGRADE} --drain-timeout=30s", "phases 22", "kfctl certs renew", "phases 14"),
    ("kfctl node remove w2", "phases 32", RESTORE),
)
"""Short sequences of the explorer that a lab can take too. See tests/e2e/faults/test_replayed_sequences.py."""
