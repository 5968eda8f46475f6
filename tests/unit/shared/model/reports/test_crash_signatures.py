"""Crash signatures, tested against log lines from real components."""

import re

import pytest
from kubefort.model.reports.crash_signatures import MAX_LINE_LENGTH, SIGNATURES, explain, termination_log
from kubefort.model.reports.fixes import filled

from tests.support.paths import REPOSITORY

PUBLISHED = REPOSITORY / "docs/reference/crash-signatures.md"
HEADING = "| Component | Log pattern | Cause | What to run |\n|---|---|---|---|\n"

TRACE = """\

goroutine 88 [running]:
go.uber.org/zap/zapcore.CheckWriteAction.OnWrite(0x0?, 0x2b267a74c1e0?, {0x0?, 0x0?, 0x2b267a6b24c0?})
	go.uber.org/zap@v1.27.1/zapcore/entry.go:196 +0x54
created by go.etcd.io/etcd/server/v3/etcdserver.(*EtcdServer).start in goroutine 1
"""

ETCD_LOGS = {
    "entries are missing": (
        "panic: tocommit(271) is out of range [lastIndex(137)]. Was the raft log corrupted, truncated, or lost?",
        '{"level":"panic","logger":"raft","msg":"tocommit(272) is out of range [lastIndex(0)]. Was the raft log ..."}',
    ),
    "log is corrupt": (
        '{"level":"fatal","msg":"discovery failed","error":"walpb: crc mismatch: expected: 104b computed: 50ec"}',
        "2026-12-22 14:45:20.138935 C | etcdmain: walpb: crc mismatch",
        '{"level":"fatal","msg":"discovery failed","error":"proto: illegal wireType 7"}',
    ),
    "log is empty": ("panic: cannot use none as id",),
    "snapshots are corrupt": ('{"level":"fatal","msg":"failed to open WAL","error":"wal: file not found"}',),
    "database is missing": (
        '{"level":"panic","msg":"failed to recover v3 backend from snapshot","error":"failed to find database"}',
        "2026-12-22 14:46:12.975741 C | etcdserver: recovering backend from snapshot error: failed to find database",
    ),
    "database is corrupt": (
        '{"level":"panic","msg":"failed to open database","path":"/a/db","error":"file size too small 4096"}',
        "2026-12-22 14:46:17.531224 C | mvcc/backend: cannot open database at /a/db (invalid database)",
    ),
    "corrupt pages": (
        "panic: assertion failed: Page expected to be: 7, but self identifies as 11490606802172772382",
        "panic: freepages: failed to get all reachable pages (page 6491923010870480828: out of bounds: 18)",
    ),
    "database is truncated": ("unexpected fault address 0x7f3324010000",),
    "inconsistent": ('{"level":"fatal","error":"20d921a9ceea65ba found data inconsistency with peers"}',),
    "member was removed": ('{"level":"warn","error":"the member has been permanently removed from the cluster"}',),
}


@pytest.mark.parametrize(("what", "line"), [(what, line) for what, lines in ETCD_LOGS.items() for line in lines])
def test_etcd_crash_is_recognized_despite_stack_trace(what: str, line: str) -> None:
    log = ["an ordinary line"] * 20 + [line, *TRACE.splitlines()]
    excerpt = termination_log("etcd", log)
    assert excerpt[-1] == line
    assert len(excerpt) == 5
    cause = explain("etcd", excerpt)
    assert cause is not None
    assert what in cause.summary
    assert explain("kube-scheduler", excerpt) is None


@pytest.mark.parametrize(
    ("component", "line", "what"),
    [  # all but the last five lines were captured from v1.36.2, v1.20.2 and containerd 1.6
        ("kube-apiserver", "Error: unknown flag: --no-such-flag", "flag"),
        ("kube-scheduler", "unknown flag: --no-such-flag", "flag"),
        ("kubelet", 'E1 "command failed" err="failed to parse kubelet flag: unknown flag: --x"', "flag"),
        ("kubelet", "F1222 15:47:29.366316 9213 server.go:156] unknown flag: --no-such-flag", "flag"),
        ("kube-apiserver", 'E1 "command failed" err="unrecognized feature gate: NoSuch"', "feature gate"),
        ("kube-apiserver", 'Error: enable-admission-plugins plugin "NoSuch" is unknown', "admission plugin"),
        ("kube-apiserver", 'E1 run.go:72] "command failed" err="context deadline exceeded"', "local etcd"),
        ("kube-apiserver", "Error: context deadline exceeded", "local etcd"),
        ("kube-apiserver", 'Error: error opening encryption provider configuration file "a": open a: no', "encryption"),
        ("kube-apiserver", 'E1 "command failed" err="tls: private key does not match public key"', "private key"),
        ("kube-apiserver", "Error: open none.crt: no such file or directory", "required file"),
        ("kube-controller-manager", "stat none.conf: no such file or directory", "required file"),
        ("kube-scheduler", 'E1 "command failed" err="stat none.conf: no such file or directory"', "required file"),
        ("kube-scheduler", "failed to listen on 127.0.0.1:1: listen tcp: bind: address already in use", "the port"),
        (
            "kubelet",
            'err="failed to load kubelet config file, path: /a, error: open /a: no such file"',
            "configuration",
        ),
        ("kubelet", "F1 server.go:198] failed to load Kubelet config file torn.yaml, error failed", "configuration"),
        ("kubelet", "failed to run Kubelet: unable to load bootstrap kubeconfig: stat /a: no such", "kubeconfig"),
        ("kubelet", "kubelet is configured to not run on a host using cgroup v1.", "cgroup v2"),
        ("kubelet", 'validate service connection: validate CRI v1 runtime API for endpoint "unix:///a"', "containerd"),
        ("containerd", "containerd: failed to load TOML: /a: (2, 2): unexpected token", "containerd configuration"),
        ("kubelet", "running with swap on is not supported, please disable swap!", "swap"),
        ("kube-controller-manager", 'E1 controllermanager.go:332] "leaderelection lost"', "lease"),
        ("etcd", "listen tcp 192.0.2.1:2380: bind: cannot assign requested address", "IP address"),
        ("etcd", "write /var/lib/etcd/member/wal/1.tmp: no space left on device", "disk is full"),
        ("kube-apiserver", "tls: x509: certificate has expired or is not yet valid: current time", "expired"),
    ],
)
def test_other_crashes_are_recognized(component: str, line: str, what: str) -> None:
    excerpt = termination_log(component, ["before", line, "      --version   prints version information and quits"])
    cause = explain(component, excerpt)
    assert cause is not None
    assert what in cause.summary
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
def test_recoverable_errors_do_not_mark_data_unusable(line: str) -> None:
    cause = explain("etcd", [line])
    assert cause is None or not cause.unusable


def test_latest_match_wins_and_unrecognized_logs_keep_their_tail() -> None:
    first, second = ETCD_LOGS["log is empty"][0], ETCD_LOGS["database is truncated"][0]
    cause = explain("etcd", [first, second, "bye"])
    assert cause is not None
    assert "database is truncated" in cause.summary
    assert termination_log("etcd", ["a", "b", "", *TRACE.splitlines()]) == ("a", "b")
    assert termination_log("etcd", ["x" * 1000 + ',"stacktrace":"y"']) == ("x" * MAX_LINE_LENGTH,)
    assert termination_log("etcd", []) == ()


def test_reference_page_matches_the_table(request: pytest.FixtureRequest) -> None:
    def cell(text: str) -> str:
        return text.replace("|", "\\|")

    every = {name for cause in SIGNATURES for name in cause.components}
    rows = [
        f"| {'All' if {*cause.components} == every else ', '.join(cause.components)} | "
        f"`{cell(cause.pattern)}` | {cell(cause.summary)} | "
        + "<br>".join(f"`{cell(str(fix).removeprefix('on HOST: '))}`" for fix in filled(cause.fixes, host="HOST"))
        + " |\n"
        for cause in SIGNATURES
    ]
    text = PUBLISHED.read_text()
    expected = text.partition(HEADING)[0] + HEADING + "".join(rows)
    build = request.config.rootpath / "build" / PUBLISHED.name
    build.parent.mkdir(exist_ok=True)
    build.write_text(expected)
    assert text == expected, f"cp {build} {PUBLISHED}"


def test_every_signature_has_a_valid_pattern_command_and_source() -> None:
    for cause in SIGNATURES:
        re.compile(cause.pattern)
        assert all((cause.fixes, cause.source)), cause
