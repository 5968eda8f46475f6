"""Known crash signatures: a log pattern, the cause, and the fixes. This module does no I/O.

docs/reference/crash-signatures.md lists the same table, and a test keeps the two in sync.
The etcd data signatures are verified by a test that corrupts real etcd 3.4, 3.5 and 3.6 members.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from kubefort.model.reports import fixes
from kubefort.model.reports.fixes import Fixes

ETCD = ("etcd",)
API_SERVER = ("kube-apiserver",)
KUBELET = ("kubelet",)
CONTROLLERS = ("kube-controller-manager", "kube-scheduler")
KUBERNETES = (*API_SERVER, *CONTROLLERS, *KUBELET)
RUNTIMES = ("containerd", "docker")
ALL = (*ETCD, *KUBERNETES, *RUNTIMES)

REBUILD = (fixes.kfctl("etcd", "rebuild", "{host}"),)
NOT_RESTORED = (fixes.shell("journalctl -u kubefort-agent -n 20", "check why the agent has not restored the file"),)
EXTRA_ARGS = (fixes.by_hand("remove it from the component's extraArgs", "kfctl", "config", "edit"),)

MAX_LINES = 5
MAX_LINE_LENGTH = 400
_MAX_SEARCHED_LENGTH = 4096

_FATAL = re.compile(r'panic: |F\d{4} |\{"level":"(fatal|panic)"')
"""The start of a Go panic, or of a fatal message of klog or zap."""
_ABOUT_A_WORKLOAD = re.compile(
    r'[ "](pod|podUID|podSandboxID|podName|containerName|containerID|image|URI|event|key|object)(":|=)["{]'
    r"|\bpodName:|&Container\{|start failed in pod"
    r'|^time="[^"]*" level=\w+ msg="\w*(Image|Container|Sandbox|Exec)'
    r'|^\{"level":"(debug|info|warn)".*/registry/'
)
"""Such a line of a component, containerd or etcd can quote whatever a tenant has written, so it explains no crash."""
_STACK_TRACE = re.compile(
    r"\s*$|\t|goroutine \d|created by |\[signal |[\w./*()\[\]%-]+\(.*\)$|exit status \d|runtime stack:|\w+ +0x\w+$"
)
"""A line of a Go stack trace, or an empty one."""
_BELOW_ERROR_LEVEL = re.compile(
    r'^[IW]\d{4} |^time="[^"]*" level=(trace|debug|info|warn)|^\{"level":"(debug|info|warn)"|^\{"ts":.*,"v":\d'
)
"""The levels below "error" in klog, logrus, zap and Kubernetes' JSON format."""
_CHECKPOINT = re.compile(r"(?i)\bcheckpoint\b")
_CHECKPOINT_OR_STATE = re.compile(r"(?i)\b(checkpoint|state)\b")
_HOST_FAULT = re.compile(
    r"no space left on device|disk quota exceeded|input/output error|read-only file system|structure needs cleaning"
    r"|permission denied|operation not permitted|too many open files|cannot allocate memory|out of memory"
    r"|\btimeout\b|timed out|deadline exceeded"
)


@dataclass(frozen=True)
class CrashSignature:
    """A known cause of a component crash.

    Attributes:
        pattern: A regular expression that matches one log line.
        summary: The cause, for the operator.
        fixes: What to do. {host} is replaced by the host name.
        source: The upstream source file that logs the line.
        unusable: The etcd member's data is unusable and must be rebuilt from the other members.
        indirect: The cause is another component, which may only be slow.
    """

    components: tuple[str, ...]
    pattern: str
    summary: str
    fixes: Fixes
    source: str
    unusable: bool = False
    indirect: bool = False


SIGNATURES: tuple[CrashSignature, ...] = (
    CrashSignature(
        ETCD,
        r"tocommit\(\d+\) is out of range \[lastIndex\(\d+\)\]",
        "acknowledged raft entries are missing: the data was truncated, deleted or replaced by an older copy",
        REBUILD,
        "raft: log.go",
        unusable=True,
    ),
    CrashSignature(
        ETCD,
        r"cannot fetch cluster info from peer urls|error validating peerURLs",
        "the member has no data, and cannot get it from the members that it knows",
        REBUILD,
        "server/etcdserver/bootstrap.go",
        unusable=True,
    ),
    CrashSignature(
        ETCD,
        r"(discovery failed|etcdmain: |open wal error|failed to (open|read) WAL).*(crc mismatch|proto: )",
        "the write-ahead log is corrupt",
        REBUILD,
        "server/storage/wal/walpb/record.go",
        unusable=True,
    ),
    CrashSignature(
        ETCD,
        r"panic: cannot use none as id",
        "the write-ahead log is empty",
        REBUILD,
        "raft: raft.go",
        unusable=True,
    ),
    CrashSignature(
        ETCD,
        r"wal: file not found",
        "the raft snapshots are corrupt or missing, and the start of the write-ahead log is gone",
        REBUILD,
        "server/storage/wal/wal.go",
        unusable=True,
    ),
    CrashSignature(
        ETCD,
        r"(failed to recover v3 backend from snapshot|recovering backend from snapshot error)",
        "the database is missing or older than the raft snapshots",
        REBUILD,
        "server/etcdserver/bootstrap.go",
        unusable=True,
    ),
    CrashSignature(
        ETCD,
        r"(failed to|cannot) open database.*(invalid database|file size too small|checksum error|version mismatch)",
        "the database is corrupt",
        REBUILD,
        "server/storage/backend/backend.go",
        unusable=True,
    ),
    CrashSignature(
        ETCD,
        r"panic: (assertion failed: Page expected to be|freepages: failed to get all reachable pages)",
        "the database has corrupt pages",
        REBUILD,
        "bbolt: internal/common/page.go, db.go",
        unusable=True,
    ),
    CrashSignature(
        ETCD,
        r"unexpected fault address",
        "the database is truncated, or the disk cannot read it",
        (fixes.shell("dmesg | tail -n 20", "if there are I/O errors, replace the disk first"), *REBUILD),
        "Go: runtime/signal_unix.go",
        unusable=True,
    ),
    CrashSignature(
        ETCD,
        r"found data inconsistency with peers",
        "the data is inconsistent with another member, and etcd cannot tell which one is corrupt",
        (
            fixes.by_hand(
                "for the member that differs in: etcdctl endpoint hashkv --cluster",
                "kfctl",
                "etcd",
                "rebuild",
                "MEMBER",
                destructive=True,
            ),
        ),
        "server/etcdserver/corrupt.go",
    ),
    CrashSignature(
        ETCD,
        r"the member has been permanently removed from the cluster",
        "the member was removed from etcd outside Kubefort",
        REBUILD,
        "server/etcdserver/server.go",
    ),
    CrashSignature(
        ALL,
        r"no space left on device",
        "the disk is full",
        (fixes.shell("df -h /var/lib /var/log; du -xh /var --max-depth=3 | sort -h | tail"),),
        "Linux: ENOSPC",
    ),
    CrashSignature(
        (*KUBELET, *RUNTIMES),
        r"input/output error|read-only file system",
        "the disk or its file system has failed",
        (fixes.shell("dmesg | tail -n 20", "repair the file system or replace the disk, then reboot"),),
        "Linux: EIO, EROFS",
    ),
    CrashSignature(
        ALL,
        r"bind: cannot assign requested address",
        "the host no longer has its IP address: the network interface or its configuration changed",
        (fixes.shell("ip address", "restore the address that kfctl nodes shows, or run kfctl address set"),),
        "Linux: EADDRNOTAVAIL",
    ),
    CrashSignature(
        ALL,
        r"bind: address already in use",
        "another process is using the port",
        (fixes.shell("ss -tlnp | grep -E ':(2379|2380|6443|10250|10257|10259) '", "find the process"),),
        "Linux: EADDRINUSE",
    ),
    CrashSignature(
        ALL,
        r"(Failed to execute|Failed at step EXEC spawning|fork/exec) /\S+: [Oo]peration not permitted",
        "a binary may not be executed, probably because fapolicyd denies it",
        (fixes.shell("ausearch -m fanotify -ts recent", "the finding Fapolicyd has the rules that allow it"),),
        "Linux: EPERM from fanotify",
    ),
    CrashSignature(
        ALL,
        r"(Failed to (execute|locate executable)|Failed at step EXEC spawning|fork/exec) /\S+: [Pp]ermission denied",
        "a binary may not be executed, probably because its file system is mounted with noexec",
        (fixes.shell("findmnt --target /opt/kubefort/bin", "remount it without noexec"),),
        "Linux: EACCES",
    ),
    CrashSignature(
        KUBELET,
        r"unknown flag: ",
        "a flag is not supported by this version",
        (fixes.shell("grep ARGS /etc/default/kubelet /etc/sysconfig/kubelet /var/lib/kubelet/kubeadm-flags.env"),),
        "cmd/kubelet/app/server.go",
    ),
    CrashSignature(
        (*API_SERVER, *CONTROLLERS),
        r"unknown flag: ",
        "a flag is not supported by this version",
        EXTRA_ARGS,
        "github.com/spf13/pflag: flag.go",
    ),
    CrashSignature(
        KUBERNETES,
        r"unrecognized feature gate: ",
        "a feature gate is not supported by this version",
        EXTRA_ARGS,
        "k8s.io/component-base/featuregate/feature_gate.go",
    ),
    CrashSignature(
        API_SERVER,
        r"enable-admission-plugins plugin .* is unknown",
        "an admission plugin is not supported by this version",
        EXTRA_ARGS,
        "k8s.io/apiserver/pkg/server/options/admission.go",
    ),
    CrashSignature(
        API_SERVER,
        r"(command failed|Error:).*context deadline exceeded",
        "the local etcd member does not respond",
        (fixes.by_hand("fix the etcd problems first"),),
        "k8s.io/apiserver/pkg/storage/storagebackend/factory/etcd3.go",
        indirect=True,
    ),
    CrashSignature(
        API_SERVER,
        r"encryption provider configuration file",
        "the encryption-at-rest keys are missing or corrupt",
        NOT_RESTORED,
        "k8s.io/apiserver/pkg/server/options/encryptionconfig/config.go",
    ),
    CrashSignature(
        (*ETCD, *KUBERNETES),
        r"tls: private key does not match public key",
        "a certificate does not match its private key",
        NOT_RESTORED,
        "Go: crypto/tls/tls.go",
    ),
    CrashSignature(
        (*ETCD, *KUBERNETES),
        r"x509: certificate has expired or is not yet valid",
        "a certificate has expired, or the host's clock is wrong",
        (fixes.shell("date; kubeadm certs check-expiration"),),
        "Go: crypto/x509/verify.go",
    ),
    CrashSignature(
        CONTROLLERS,
        r"(?i)leader ?election lost",
        "the leader lease was not renewed in time: the API server or etcd was too slow",
        (fixes.shell("iostat -x 5", "check for slow disks and clock skew"),),
        "cmd/kube-controller-manager/app/controllermanager.go, cmd/kube-scheduler/app/server.go",
        indirect=True,
    ),
    CrashSignature(
        KUBELET,
        r"[Rr]unning with swap on is not supported",
        "swap is enabled",
        (fixes.run("swapoff", "-a", host="{host}"),),
        "pkg/kubelet/cm/container_manager_linux.go",
    ),
    CrashSignature(
        KUBELET,
        r"configured to not run on a host using cgroup v1",
        "kubelet v1.35 and later requires cgroup v2",
        (fixes.by_hand("boot the kernel with systemd.unified_cgroup_hierarchy=1", host="{host}"),),
        "pkg/kubelet/apis/config/validation/validation.go",
    ),
    CrashSignature(
        KUBELET,
        r"validate CRI v1 (runtime|image) API|failed to get runtime|connect to the runtime",
        "containerd does not respond",
        (fixes.shell("systemctl status containerd; journalctl -u containerd -n 20"),),
        "pkg/kubelet/kubelet.go",
        indirect=True,
    ),
    CrashSignature(
        KUBELET,
        r"failed to load [Kk]ubelet config file",
        "the kubelet configuration file is missing or invalid",
        NOT_RESTORED,
        "cmd/kubelet/app/server.go",
    ),
    CrashSignature(
        KUBELET,
        r"please drain (this )?node and (delete|remove)",
        "a checkpoint is damaged or no longer matches the host, and the agent has not healed it",
        (
            fixes.by_hand(
                "move the file that the error names out of /var/lib/kubelet; the kubelet creates a new one",
                host="{host}",
            ),
        ),
        "pkg/kubelet/cm/cpumanager/state/state_checkpoint.go",
    ),
    CrashSignature(
        KUBELET,
        r"unable to load bootstrap kubeconfig",
        "the kubelet kubeconfig is missing",
        NOT_RESTORED,
        "cmd/kubelet/app/server.go",
    ),
    CrashSignature(
        ("containerd",),
        r"failed to load TOML",
        "the containerd configuration, or a file that it imports, is invalid",
        (fixes.shell("containerd config dump", "shows the position of the error"),),
        "containerd: services/server/config/config.go",
    ),
    CrashSignature(
        (*API_SERVER, *CONTROLLERS),
        r"((command failed|Error:).*(open|stat)|^stat) \S+: no such file or directory",
        "a required file is missing",
        NOT_RESTORED,
        "Linux: ENOENT",
    ),
)


def explain(component: str, lines: Sequence[str]) -> CrashSignature | None:
    """Return the signature that matches the most recent recognized line, or None."""
    signatures = [signature for signature in SIGNATURES if component in signature.components]
    for line in reversed(lines):
        for signature in signatures:
            if re.search(signature.pattern, line):
                return signature
    return None


def termination_log(component: str, lines: Iterable[str]) -> tuple[str, ...]:
    """Return the lines that best explain a crash: those up to the last recognized line, or else the last error.

    Go stack traces are dropped because they do not help an operator.
    """
    messages = [line[:MAX_LINE_LENGTH] for line in _messages(lines)]
    recognized = [index for index, line in enumerate(messages) if explain(component, [line])]
    error_indexes = [index for index, line in enumerate(messages) if not _BELOW_ERROR_LEVEL.search(line)]
    if recognized:
        messages = messages[: recognized[-1] + 1]
    elif error_indexes:
        messages = messages[: error_indexes[-1] + 1]
    return tuple(messages[-MAX_LINES:])


def errors(lines: Iterable[str]) -> tuple[str, ...]:
    """Return the last MAX_LINES lines of a log that are neither below the level "error" nor part of a stack trace."""
    error_lines = [line for line in _messages(lines) if not _BELOW_ERROR_LEVEL.search(line)]
    return tuple(error_lines[-MAX_LINES:])


def blames_the_host(lines: Iterable[str]) -> bool:
    """Return whether an error names a fault of the host, such as a full disk. It then proves no damage to a file."""
    return any(_HOST_FAULT.search(line) for line in lines)


def paths_below(directory: str, lines: Iterable[str]) -> set[str]:
    """Return the paths inside `directory` that the lines name."""
    # The directory must not be the end of a longer path. A dot at the end of a sentence is not part of the name.
    pattern = re.compile(rf"(?<![\w./-]){re.escape(directory)}(?:/[\w~-]+(?:\.[\w~-]+)*)+")
    return {path for line in lines for path in pattern.findall(line)}


def rejects_checkpoint(errors: Sequence[str], path: str) -> bool:
    """Return whether the kubelet's last errors say that the file at `path` is a checkpoint which it cannot use."""
    directory, _, name = path.rpartition("/")
    # Most errors give the path, and call the file a checkpoint.
    about_file = [line for line in errors if path in paths_below(directory, [line]) and _CHECKPOINT.search(line)]
    if name.endswith("_state") and any(_CHECKPOINT_OR_STATE.search(line) for line in errors):
        about_file += [line for line in errors if _mentions_state_file(line, name)]
    return bool(about_file) and not blames_the_host(about_file)


def _mentions_state_file(line: str, name: str) -> bool:
    """Return whether an error of the kubelet is about a file such as cpu_manager_state.

    It gives the name of the file or, if the state no longer matches the host, only that of its manager
    (pkg/kubelet/cm/container_manager_linux.go).
    """
    phrases = [name]
    if name.endswith("_manager_state"):
        manager = name.removesuffix("_state").replace("_", " ")
        phrases.append(f"start {manager} error")
    return any(re.search(rf"(?<![\w.-]){re.escape(phrase)}\b", line) for phrase in phrases)


def _messages(lines: Iterable[str]) -> list[str]:
    """Return the lines that can explain a crash: without those about workloads, and without stack traces."""
    messages = []
    for line in lines:
        is_fatal = _FATAL.match(line)  # such a line explains the crash, even if it names a workload
        if not is_fatal and _ABOUT_A_WORKLOAD.search(line):
            continue
        shortened = line[:_MAX_SEARCHED_LENGTH]
        if not _STACK_TRACE.match(shortened):
            # zap puts the stack trace into the last field of the same line.
            message, _, _ = shortened.partition(',"stacktrace"')
            messages.append(message.rstrip())
    return messages
