"""Why components end, in their own words: what stands in their log → the cause → what to type. Pure.

docs/reference/crash-signatures.md lists the same table, and a test holds the two together.
What etcd says of its data is proven by a test that damages real members of 3.4, 3.5 and 3.6.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

ETCD = ("etcd",)
API_SERVER = ("kube-apiserver",)
KUBELET = ("kubelet",)
CONTROLLERS = ("kube-controller-manager", "kube-scheduler")
KUBERNETES = (*API_SERVER, *CONTROLLERS, *KUBELET)
ALL = (*ETCD, *KUBERNETES, "containerd")

REBUILD = "kfctl etcd rebuild {host}"
NOT_RESTORED = "on {host}: journalctl -u kubefort-agent -n 20    # why is it not put back?"
EXTRA_ARGS = "kfctl config validate cluster.yaml    # take it out of the component's extraArgs"

MAX_LINES = 5
MAX_LINE_LENGTH = 400


@dataclass(frozen=True)
class CrashSignature:
    """Why one of the components ends.

    says     regular expression, found in one line of its log; `source` is where that line is written
    command  what to type; {host} stands for the host's name
    unusable (etcd) the member's data cannot be used any more: it must be rebuilt from the others'
    """

    components: tuple[str, ...]
    pattern: str
    summary: str
    command: str
    source: str
    unusable: bool = False


SIGNATURES: tuple[CrashSignature, ...] = (
    CrashSignature(
        ETCD,
        r"tocommit\(\d+\) is out of range \[lastIndex\(\d+\)\]",
        "its data lack entries that it had acknowledged: they were truncated or removed, or are an older copy",
        REBUILD,
        "raft: log.go",
        unusable=True,
    ),
    CrashSignature(
        ETCD,
        r"(discovery failed|etcdmain: |open wal error|failed to (open|read) WAL).*(crc mismatch|proto: )",
        "its write-ahead log is damaged",
        REBUILD,
        "server/storage/wal/walpb/record.go",
        unusable=True,
    ),
    CrashSignature(
        ETCD,
        r"panic: cannot use none as id",
        "its write-ahead log is empty",
        REBUILD,
        "raft: raft.go",
        unusable=True,
    ),
    CrashSignature(
        ETCD,
        r"wal: file not found",
        "its snapshots are damaged or gone, and so is the beginning of its write-ahead log",
        REBUILD,
        "server/storage/wal/wal.go",
        unusable=True,
    ),
    CrashSignature(
        ETCD,
        r"(failed to recover v3 backend from snapshot|recovering backend from snapshot error)",
        "its database is missing or older than its snapshots",
        REBUILD,
        "server/etcdserver/bootstrap.go",
        unusable=True,
    ),
    CrashSignature(
        ETCD,
        r"(failed to|cannot) open database.*(invalid database|file size too small|checksum error|version mismatch)",
        "its database is damaged",
        REBUILD,
        "server/storage/backend/backend.go",
        unusable=True,
    ),
    CrashSignature(
        ETCD,
        r"panic: (assertion failed: Page expected to be|freepages: failed to get all reachable pages)",
        "pages of its database are damaged",
        REBUILD,
        "bbolt: internal/common/page.go, db.go",
        unusable=True,
    ),
    CrashSignature(
        ETCD,
        r"unexpected fault address",
        "its database is shorter than it should be, or the disk cannot read it",
        f"dmesg | tail -n 20    # I/O errors? then replace the disk first\n{REBUILD}",
        "Go: runtime/signal_unix.go",
        unusable=True,
    ),
    CrashSignature(
        ETCD,
        r"found data inconsistency with peers",
        "its data are not those of another member, and etcd cannot tell which of them is wrong",
        "etcdctl endpoint hashkv --cluster    # who differs from the others?\nkfctl etcd rebuild HOST    # that one",
        "server/etcdserver/corrupt.go",
    ),
    CrashSignature(
        ETCD,
        r"the member has been permanently removed from the cluster",
        "its member was removed from etcd, and not by Kubefort",
        REBUILD,
        "server/etcdserver/server.go",
    ),
    CrashSignature(
        ALL,
        r"no space left on device",
        "the disk is full",
        "on {host}: df -h /var/lib /var/log; du -xh /var --max-depth=3 | sort -h | tail",
        "Linux: ENOSPC",
    ),
    CrashSignature(
        ALL,
        r"bind: cannot assign requested address",
        "the host no longer has its address: another network card, or another configuration",
        "on {host}: ip address    # give it back the address that kfctl nodes shows",
        "Linux: EADDRNOTAVAIL",
    ),
    CrashSignature(
        ALL,
        r"bind: address already in use",
        "another program has its port",
        "on {host}: ss -tlnp | grep -E ':(2379|2380|6443|10250|10257|10259) '    # whose is it?",
        "Linux: EADDRINUSE",
    ),
    CrashSignature(
        KUBELET,
        r"unknown flag: ",
        "this version does not know one of its flags",
        "on {host}: grep ARGS /etc/default/kubelet /etc/sysconfig/kubelet /var/lib/kubelet/kubeadm-flags.env",
        "cmd/kubelet/app/server.go",
    ),
    CrashSignature(
        (*API_SERVER, *CONTROLLERS),
        r"unknown flag: ",
        "this version does not know one of its flags",
        EXTRA_ARGS,
        "github.com/spf13/pflag: flag.go",
    ),
    CrashSignature(
        KUBERNETES,
        r"unrecognized feature gate: ",
        "this version does not know a feature gate",
        EXTRA_ARGS,
        "k8s.io/component-base/featuregate/feature_gate.go",
    ),
    CrashSignature(
        API_SERVER,
        r"enable-admission-plugins plugin .* is unknown",
        "this version does not know an admission plugin",
        EXTRA_ARGS,
        "k8s.io/apiserver/pkg/server/options/admission.go",
    ),
    CrashSignature(
        API_SERVER,
        r"(command failed|Error:).*context deadline exceeded",
        "the etcd of its host does not answer",
        "kfctl doctor    # what it says of etcd comes first",
        "k8s.io/apiserver/pkg/storage/storagebackend/factory/etcd3.go",
    ),
    CrashSignature(
        API_SERVER,
        r"encryption provider configuration file",
        "the keys of the encryption at rest are missing or damaged",
        NOT_RESTORED,
        "k8s.io/apiserver/pkg/server/options/encryptionconfig/config.go",
    ),
    CrashSignature(
        (*ETCD, *KUBERNETES),
        r"tls: private key does not match public key",
        "a certificate and its key do not belong together",
        NOT_RESTORED,
        "Go: crypto/tls/tls.go",
    ),
    CrashSignature(
        (*ETCD, *KUBERNETES),
        r"x509: certificate has expired or is not yet valid",
        "a certificate has ended, or the host's clock is wrong",
        "on {host}: date; kubeadm certs check-expiration",
        "Go: crypto/x509/verify.go",
    ),
    CrashSignature(
        CONTROLLERS,
        r"(?i)leader ?election lost",
        "it could not renew its lease in time: the API server or etcd was too slow",
        "kfctl doctor    # a slow disk, a clock?\non {host}: iostat -x 5",
        "cmd/kube-controller-manager/app/controllermanager.go, cmd/kube-scheduler/app/server.go",
    ),
    CrashSignature(
        KUBELET,
        r"[Rr]unning with swap on is not supported",
        "the host swaps",
        "on {host}: swapoff -a",
        "pkg/kubelet/cm/container_manager_linux.go",
    ),
    CrashSignature(
        KUBELET,
        r"configured to not run on a host using cgroup v1",
        "from v1.35 on, kubelet wants control groups of version 2",
        "on {host}: boot the kernel with systemd.unified_cgroup_hierarchy=1",
        "pkg/kubelet/apis/config/validation/validation.go",
    ),
    CrashSignature(
        KUBELET,
        r"validate CRI v1 (runtime|image) API|failed to get runtime|connect to the runtime",
        "containerd does not answer",
        "on {host}: systemctl status containerd; journalctl -u containerd -n 20",
        "pkg/kubelet/kubelet.go",
    ),
    CrashSignature(
        KUBELET,
        r"failed to load [Kk]ubelet config file",
        "its configuration is missing or damaged",
        NOT_RESTORED,
        "cmd/kubelet/app/server.go",
    ),
    CrashSignature(
        KUBELET,
        r"unable to load bootstrap kubeconfig",
        "its kubeconfig is missing",
        NOT_RESTORED,
        "cmd/kubelet/app/server.go",
    ),
    CrashSignature(
        ("containerd",),
        r"failed to load TOML",
        "its configuration, or a file that this includes, is damaged",
        "on {host}: containerd config dump    # it names the place",
        "containerd: services/server/config/config.go",
    ),
    CrashSignature(
        (*API_SERVER, *CONTROLLERS),
        r"((command failed|Error:).*(open|stat)|^stat) \S+: no such file or directory",
        "a file that it reads is missing",
        NOT_RESTORED,
        "Linux: ENOENT",
    ),
)


def explain(component: str, lines: Sequence[str]) -> CrashSignature | None:
    """What the newest line that the table knows says of a component."""
    known = [(re.compile(cause.pattern), cause) for cause in SIGNATURES if component in cause.components]
    return next((cause for line in reversed(lines) for says, cause in known if says.search(line)), None)


def termination_log(component: str, lines: Iterable[str]) -> tuple[str, ...]:
    """The few lines of a log that tell most of why a program ended: those that are known, else the last ones.

    A Go program's last lines are where all its threads were; these say nothing to an operator.
    """
    said = [line.partition(',"stacktrace"')[0].rstrip()[:MAX_LINE_LENGTH] for line in lines if not _TRACE.match(line)]
    known = [index for index, line in enumerate(said) if explain(component, [line])]
    end = known[-1] + 1 if known else len(said)
    return tuple(said[max(0, end - MAX_LINES) : end])


_TRACE = re.compile(r"\s*$|\t|goroutine \d|created by |\[signal |[\w./*()\[\]-]+\(.*\)$|exit status \d")
