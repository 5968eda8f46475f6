"""`kfctl nodes` shows each host's versions of runc and etcd."""

import re

from kubefort.model.hosts.status import RuntimeStatus
from msgspec.structs import replace

from tests.explore.templates import OLD, RELEASES


def test_nodes_shows_runc_and_etcd(cluster):
    runtimes = {
        "cp1": RuntimeStatus("1.7.24", own_runc="1.1.15"),
        "w1": RuntimeStatus("1.7.24", "2.3.9", own_runc="1.1.15", bundled_runc="1.5.4"),
        "w2": RuntimeStatus("1.7.24"),
    }
    for host in cluster.hosts:
        host.edit_status = lambda _, status, name=host.name: replace(status, runtime=runtimes[name])
    cluster.start_agent(*runtimes)
    cluster.wait(30)
    heading, *rows = (re.split(r"\s{2,}", line) for line in cluster.kfctl("nodes").stdout.splitlines())
    shown = {row[0]: (row[heading.index("RUNC")], row[heading.index("ETCD")]) for row in rows}
    assert shown == {"cp1": ("1.1.15 (host)", RELEASES[OLD]), "w1": ("1.5.4 (bundle)", "-"), "w2": ("unknown", "-")}
    hosts = {host["name"]: host for host in cluster.json("nodes")}
    assert (hosts["cp1"]["etcdVersion"], hosts["w1"].get("etcdVersion", "")) == (RELEASES[OLD], "")
    assert hosts["w1"]["status"]["runtime"]["bundledRunc"] == "1.5.4"
