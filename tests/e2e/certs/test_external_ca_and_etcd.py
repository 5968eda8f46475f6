"""A cluster with external etcd and external CAs. The tests run in order."""

import contextlib
import json
import threading
from collections.abc import Iterator

import pytest
from kubefort.kubeadm.certificates import Certificate
from kubefort.pki import identity
from kubefort.pki.ca import csr_for

from tests.lab import Host, Lab, bundle
from tests.lab.artifacts import CURRENT, PREVIOUS_MINOR
from tests.lab.shell import LabError
from tests.support.cluster import checks
from tests.support.cluster.external_ca import ExternalCA
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(1800)

OLD, NEW = PREVIOUS_MINOR, CURRENT


def start_etcd(host: Host, ca: ExternalCA) -> str:
    """Start a standalone etcd on the host and return its client URL."""
    key, url = identity.new_key(), f"https://{host.address}:2379"
    wanted = Certificate("etcd", "etcd", "etcd", (), ("server", "client"), (), (host.address,))
    pems = {"key": key, "cert": ca.sign(csr_for(key, wanted)), "trusted-ca": ca.chain}
    for name, pem in pems.items():
        host.write(f"/root/{name}", pem)
    host.put(bundle.ensure(OLD) / "bin/etcd", "/usr/local/bin/etcd", 0o755)
    flags = (*(f"--{name}-file=/root/{name}" for name in pems), "--client-cert-auth", "--data-dir=/var/lib/etcd")
    host.run("systemd-run", "etcd", *flags, f"--listen-client-urls={url}", f"--advertise-client-urls={url}")
    return url


def sign_csrs(host: Host, cas: dict[str, ExternalCA], stop: threading.Event) -> None:
    """Sign pending CSRs and import the certificates until `stop` is set."""
    while not stop.wait(4):
        with contextlib.suppress(LabError):  # there is no coordinator yet
            csrs = json.loads(host.run("kfctl", "certs", "csr", "--output=json"))
            for each in csrs:
                host.write(f"/root/{each['name']}.crt", cas[each["ca"]].sign(each["csr"]))
            if csrs:
                print(
                    host.run_coded(
                        "kfctl", "certs", "import", *(f"/root/{each['name']}.crt" for each in csrs), check=False
                    )
                )


@pytest.fixture(scope="module")
def operator(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Operator]:
    directory = tmp_path_factory.mktemp("outside")
    cas = {name: ExternalCA(directory, name) for name in ("etcd", "front-proxy")}
    cas["kubernetes"] = ExternalCA(directory, "kubernetes", ExternalCA(directory, "root"))
    operator = Operator.with_hosts(lab, "trixie", OLD, 1, 1)
    for name, each in cas.items():
        operator.first.write(f"/root/{name}.pem", each.chain)
    operator.settings["certificateAuthorities"] = {name: {"certFile": f"/root/{name}.pem"} for name in cas}
    operator.settings["externalEtcd"] = [start_etcd(lab.create("db", "trixie"), cas["etcd"])]
    stop = threading.Event()
    thread = threading.Thread(target=sign_csrs, args=(operator.first, cas, stop))
    thread.start()
    try:
        operator.build_from_file()
        yield operator
    finally:
        stop.set()
        thread.join()


def test_second_control_plane_joins_and_no_host_has_etcd_or_ca_key(operator: Operator, lab: Lab) -> None:
    operator.control_planes.append(second := lab.create("cp2", "trixie"))
    operator.install_on(second)
    operator.join(second)
    checks.deploy_echo(operator)
    checks.pod_network_works(operator)
    for host in operator.hosts:
        assert (
            host.run(
                "find",
                "/etc/kubernetes",
                "/var/lib/kubefort",
                "-name",
                "*ca.key",
                "-size",
                "+0",
                "!",
                "-name",
                "fleet-*",
            )
            == ""
        )
        assert host.run_coded("pgrep", "-x", "etcd", check=False)[0] == 1


def test_upgrade_saves_snapshot_of_external_etcd(operator: Operator) -> None:
    operator.add_bundle(bundle.ensure(NEW))
    operator.kfctl("upgrade", "apply", NEW, "--yes", timeout=1200)
    assert checks.kubelets(operator) == {NEW}
    listed = json.loads(operator.kfctl("etcd", "snapshot", "list", "--output=json"))  # a scheduled one may be there too
    (snapshot,) = (each for each in listed if each["name"].startswith("before-upgrade-"))
    assert snapshot["keys"] > 100


def test_control_plane_host_can_be_reset(operator: Operator) -> None:
    operator.kfctl("node", "remove", operator.control_planes.pop().name, "--no-drain", "--yes")
    checks.nodes_ready(operator)
    checks.nothing_to_change(operator)
