"""What components say when they end, in lines that real ones wrote."""

from __future__ import annotations

import re

import pytest
from kubefort.model.crash_signatures import MAX_LINE_LENGTH, SIGNATURES, explain, termination_log

from tests.support.paths import REPOSITORY

PUBLISHED = REPOSITORY / "docs/reference/crash-signatures.md"
HEADING = "| Component | Log pattern | Cause | What to run |\n|---|---|---|---|\n"

TRACE = """\

goroutine 88 [running]:
go.uber.org/zap/zapcore.CheckWriteAction.OnWrite(0x0?, 0x2b267a74c1e0?, {0x0?, 0x0?, 0x2b267a6b24c0?})
	go.uber.org/zap@v1.27.1/zapcore/entry.go:196 +0x54
created by go.etcd.io/etcd/server/v3/etcdserver.(*EtcdServer).start in goroutine 1
"""

SAID = {
    "its data lack entries": (
        "panic: tocommit(271) is out of range [lastIndex(137)]. Was the raft log corrupted, truncated, or lost?",
        '{"level":"panic","logger":"raft","msg":"tocommit(272) is out of range [lastIndex(0)]. Was the raft log ..."}',
    ),
    "its write-ahead log is damaged": (
        '{"level":"fatal","msg":"discovery failed","error":"walpb: crc mismatch: expected: 104b computed: 50ec"}',
        "2026-12-22 14:45:20.138935 C | etcdmain: walpb: crc mismatch",
        '{"level":"fatal","msg":"discovery failed","error":"proto: illegal wireType 7"}',
    ),
    "its write-ahead log is empty": ("panic: cannot use none as id",),
    "its snapshots are damaged or gone": (
        '{"level":"fatal","msg":"failed to open WAL","error":"wal: file not found"}',
    ),
    "its database is missing": (
        '{"level":"panic","msg":"failed to recover v3 backend from snapshot","error":"failed to find database"}',
        "2026-12-22 14:46:12.975741 C | etcdserver: recovering backend from snapshot error: failed to find database",
    ),
    "its database is damaged": (
        '{"level":"panic","msg":"failed to open database","path":"/a/db","error":"file size too small 4096"}',
        "2026-12-22 14:46:17.531224 C | mvcc/backend: cannot open database at /a/db (invalid database)",
    ),
    "pages of its database": (
        "panic: assertion failed: Page expected to be: 7, but self identifies as 11490606802172772382",
        "panic: freepages: failed to get all reachable pages (page 6491923010870480828: out of bounds: 18)",
    ),
    "its database is shorter": ("unexpected fault address 0x7f3324010000",),
    "its data are not those": ('{"level":"fatal","error":"20d921a9ceea65ba found data inconsistency with peers"}',),
    "its member was removed": ('{"level":"warn","error":"the member has been permanently removed from the cluster"}',),
}


@pytest.mark.parametrize(("what", "line"), [(what, line) for what, lines in SAID.items() for line in lines])
def test_the_cause_is_found_among_all_that_a_crash_prints(what: str, line: str) -> None:
    log = ["an ordinary line"] * 20 + [line, *TRACE.splitlines()]
    words = termination_log("etcd", log)
    assert words[-1] == line
    assert len(words) == 5
    cause = explain("etcd", words)
    assert cause is not None
    assert cause.summary.startswith(what)
    assert explain("kube-scheduler", words) is None


@pytest.mark.parametrize(
    ("component", "line", "what"),
    [  # all but the last five are lines that v1.36.2, v1.20.2 and containerd 1.6 wrote here
        ("kube-apiserver", "Error: unknown flag: --no-such-flag", "this version does not know one"),
        ("kube-scheduler", "unknown flag: --no-such-flag", "this version does not know one"),
        ("kubelet", 'E1 "command failed" err="failed to parse kubelet flag: unknown flag: --x"', "this version does"),
        ("kubelet", "F1222 15:47:29.366316 9213 server.go:156] unknown flag: --no-such-flag", "this version does not"),
        (
            "kube-apiserver",
            'E1 "command failed" err="unrecognized feature gate: NoSuch"',
            "this version does not know a",
        ),
        (
            "kube-apiserver",
            'Error: enable-admission-plugins plugin "NoSuch" is unknown',
            "this version does not know an",
        ),
        ("kube-apiserver", 'E1 run.go:72] "command failed" err="context deadline exceeded"', "the etcd of its host"),
        ("kube-apiserver", "Error: context deadline exceeded", "the etcd of its host"),
        (
            "kube-apiserver",
            'Error: error opening encryption provider configuration file "a": open a: no',
            "the keys of",
        ),
        ("kube-apiserver", 'E1 "command failed" err="tls: private key does not match public key"', "a certificate and"),
        ("kube-apiserver", "Error: open none.crt: no such file or directory", "a file that it reads"),
        ("kube-controller-manager", "stat none.conf: no such file or directory", "a file that it reads"),
        (
            "kube-scheduler",
            'E1 "command failed" err="stat none.conf: no such file or directory"',
            "a file that it reads",
        ),
        (
            "kube-scheduler",
            "failed to listen on 127.0.0.1:1: listen tcp: bind: address already in use",
            "another program",
        ),
        (
            "kubelet",
            'err="failed to load kubelet config file, path: /a, error: open /a: no such file"',
            "its configuration",
        ),
        (
            "kubelet",
            "F1 server.go:198] failed to load Kubelet config file torn.yaml, error failed",
            "its configuration",
        ),
        (
            "kubelet",
            "failed to run Kubelet: unable to load bootstrap kubeconfig: stat /a: no such",
            "its kubeconfig is",
        ),
        ("kubelet", "kubelet is configured to not run on a host using cgroup v1.", "from v1.35 on"),
        (
            "kubelet",
            'validate service connection: validate CRI v1 runtime API for endpoint "unix:///a"',
            "containerd does",
        ),
        ("containerd", "containerd: failed to load TOML: /a: (2, 2): unexpected token", "its configuration, or a file"),
        ("kubelet", "running with swap on is not supported, please disable swap!", "the host swaps"),
        (
            "kube-controller-manager",
            'E1 controllermanager.go:332] "leaderelection lost"',
            "it could not renew its lease",
        ),
        (
            "etcd",
            "listen tcp 192.0.2.1:2380: bind: cannot assign requested address",
            "the host no longer has its address",
        ),
        ("etcd", "write /var/lib/etcd/member/wal/1.tmp: no space left on device", "the disk is full"),
        (
            "kube-apiserver",
            "tls: x509: certificate has expired or is not yet valid: current time",
            "a certificate has ended",
        ),
    ],
)
def test_other_components_words_are_known_too(component: str, line: str, what: str) -> None:
    words = termination_log(component, ["before", line, "      --version   prints version information and quits"])
    cause = explain(component, words)
    assert cause is not None
    assert cause.summary.startswith(what)
    assert not cause.unusable


@pytest.mark.parametrize(
    "line",
    [
        '{"level":"warn","msg":"failed to read a snap file","error":"snap: crc mismatch"}',
        '{"level":"panic","msg":"failed to open database","error":"open /a/db: permission denied"}',
        '{"level":"fatal","msg":"discovery failed","error":"write: no space left on device"}',
        '{"level":"warn","msg":"slow fdatasync","took":"2.1s"}',
        '{"level":"fatal","error":"20d921a9ceea65ba found data inconsistency with peers"}',
        '{"level":"warn","error":"the member has been permanently removed from the cluster"}',
    ],
)
def test_what_may_be_mended_otherwise_is_no_reason_to_give_data_up(line: str) -> None:
    cause = explain("etcd", [line])
    assert cause is None or not cause.unusable


def test_the_newest_known_line_counts_and_unknown_last_words_are_the_last_lines() -> None:
    first, second = SAID["its write-ahead log is empty"][0], SAID["its database is shorter"][0]
    cause = explain("etcd", [first, second, "bye"])
    assert cause is not None
    assert cause.summary.startswith("its database is shorter")
    assert termination_log("etcd", ["a", "b", "", *TRACE.splitlines()]) == ("a", "b")
    assert termination_log("etcd", ["x" * 1000 + ',"stacktrace":"y"']) == ("x" * MAX_LINE_LENGTH,)
    assert termination_log("etcd", []) == ()


def test_the_documents_list_the_same_table(request: pytest.FixtureRequest) -> None:
    def cell(text: str) -> str:
        return text.replace("|", "\\|")

    rows = [
        f"| {', '.join(cause.components)} | `{cell(cause.pattern)}` | {cell(cause.summary)} | "
        + "<br>".join(f"`{cell(line)}`" for line in cause.command.format(host="HOST").splitlines())
        + " |\n"
        for cause in SIGNATURES
    ]
    text = PUBLISHED.read_text()
    expected = text.partition(HEADING)[0] + HEADING + "".join(rows)
    build = request.config.rootpath / "build" / PUBLISHED.name
    build.parent.mkdir(exist_ok=True)
    build.write_text(expected)
    assert text == expected, f"cp {build} {PUBLISHED}"


def test_every_cause_has_a_valid_expression_and_something_to_type() -> None:
    for cause in SIGNATURES:
        re.compile(cause.pattern)
        assert all((cause.command, cause.source)), cause
