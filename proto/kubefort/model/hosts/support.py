"""What a host contributes to a support bundle. It travels as a log, with one SupportPart in the text of each line."""

from kubefort.model.document import Document

COMPONENT = "support-bundle"
"""The component of a LogQuery that asks for a host's files."""

REDACT = ("kubefort-redact", "known-values")
"""The gRPC metadata with which an admin asks for a response without any known secret. Other roles' is ignored."""

MAX_FILE_BYTES = 1 << 20
MAX_HOST_BYTES = 16 << 20

LOGS = (
    "kubefort-agent",
    "kubefort-coordinator",
    "kubefort-vip",
    "kubelet",
    "containerd",
    "kernel",
    "etcd",
    "kube-apiserver",
    "kube-controller-manager",
    "kube-scheduler",
    "kube-proxy",
    "haproxy",
    "nginx",
    "bird",
)
FACTS = (
    "versions",
    "system",
    "addresses",
    "routes",
    "sockets",
    "units",
    "disks",
    "firewall",
    "sysctls",
    "processes",
    "runtime",
    "files",
    "bgp",
    "plan",
)
CONFIGS = (
    "agent.yaml",
    "kubelet.yaml",
    "kubeadm-flags.env",
    "resolv.conf",
    "cni.conflist",
    "etcd.yaml",
    "kube-apiserver.yaml",
    "kube-controller-manager.yaml",
    "kube-scheduler.yaml",
)
_LOG_FILES = [f"logs/{name}.log" for name in LOGS]
_FACT_FILES = [f"facts/{name}.txt" for name in FACTS]
_CONFIG_FILES = [f"config/{name}" for name in CONFIGS]
FILES = frozenset(["spec.json", "health.json", *_LOG_FILES, *_FACT_FILES, *_CONFIG_FILES])
"""The only names that a host's files can have in an archive."""


class SupportPart(Document, frozen=True, forbid_unknown_fields=False):
    """The next piece of the file `name`, already redacted. `problem` says why the file is incomplete or missing."""

    name: str
    text: str = ""
    problem: str = ""
