"""`kfctl certs list`, and the findings about certificates."""

import msgspec
import pytest
from kfctl.output.certificates import page, rows
from kubefort.errors import Refused
from kubefort.model.hosts.status import CertificateState, Facts, NodeStatus
from kubefort.model.reports.overview import HostOverview, Overview
from kubefort.model.settings.cluster import Cluster

from tests.support.kfctl import calls
from tests.support.kfctl.fixes import findings

DAY = 86400.0
NOW = 1_800_000_000.0


def overview(*certificates: CertificateState) -> Overview:
    status = NodeStatus(3, True, Facts("cp1", "m", "10.0.0.1"), certificates=certificates)
    host = HostOverview("cp1", "control-plane", "10.0.0.1", "node", 3, True, NOW, status)
    return Overview("", NOW, Cluster("v1.36.2"), (host,))


def state(name: str, days: float, served: str = "", served_days: float = 0.0) -> CertificateState:
    not_after = NOW + served_days * DAY if served_days else 0.0
    return CertificateState(name, "kubernetes", "3f2a91c0", NOW - DAY, NOW + days * DAY, served, not_after)  # type: ignore[arg-type]


def test_certificates_are_sorted_by_expiry_and_show_what_is_served() -> None:
    seen = overview(state("admin.conf", 300), state("apiserver", 200, "another", 9))
    table = page(rows(seen), NOW).splitlines()
    assert [line.split()[:2] for line in table[1:]] == [["cp1", "apiserver"], ["cp1", "admin.conf"]]
    assert "200d" in table[1]
    assert "kubernetes 3f2a91c0" in table[1]
    assert "expires 2027-01-24" in table[1]
    with pytest.raises(Refused, match="cp9"):
        rows(seen, ("cp9",))


@pytest.mark.parametrize(
    ("certificate", "what"),
    [
        (state("apiserver", 3, "this", 3), "certificate apiserver expires soon"),
        (state("apiserver", 300, "another", 3), "the served certificate apiserver is outdated"),
        (msgspec.structs.replace(state("second", 3000), bundled_with="etcd/ca"), "two CAs are trusted for etcd/ca"),
        (state("apiserver", 300, "this", 300), ""),
    ],
)
def test_doctor_reports_certificates_that_need_action(certificate: CertificateState, what: str) -> None:
    summaries = [
        finding.message
        for finding in findings(overview(certificate))
        if "cert" in finding.message or "CA" in finding.message
    ]
    assert [each[: len(what)] for each in summaries] == ([what] if what else [])


def test_rotate_ca_sends_its_flags(cluster):
    result = cluster.kfctl("certs rotate ca --ca=etcd --until=accept")
    warning = cluster.operation("rotate").warnings[0]
    assert (result.exit_code, f"Warning: {warning}." in result.stderr) == (0, True), result.output
    stored = calls.stored_arguments(cluster, "rotate")
    assert (stored.keys, stored.until, stored.pods) == (("etcd",), "accept", "restart")
