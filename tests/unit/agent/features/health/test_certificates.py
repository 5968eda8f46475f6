"""The agent's report of its host's certificates, both on disk and served."""

import contextlib
import socket
import ssl
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from kubefort.kubeadm.certificates import CA_FILES, certificates
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.hosts.status import CertificateState
from kubefort.model.settings.cluster import Cluster
from kubefort.pki import identity
from kubefort.pki.ca import CertificateAuthority
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.core.watchers.watcher import Scope
from kubefort_agent.features.health import certificates as watched
from kubefort_agent.features.health.certificates import CertificateWatcher
from kubefort_agent.system import Host

OLD, NEW = (CertificateAuthority.from_key(identity.new_key(), "kubernetes") for _ in range(2))
SPEC = NodeSpec(1, Cluster("v1.36.2"), Node("n1", "127.0.0.1", "control-plane"), "node")
KEY = identity.new_key()


def leaf(ca: CertificateAuthority) -> str:
    return ca.sign(identity.new_csr(KEY, "x"), "kube-apiserver", usages=("server",))


class Server:
    """A TLS server whose certificate can be replaced."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._listening = socket.create_server(("127.0.0.1", 0))
        self.port = int(self._listening.getsockname()[1])
        threading.Thread(target=self._serve, daemon=True).start()

    def show(self, certificate: str) -> None:
        (self._directory / "shown.pem").write_text(certificate + KEY)

    def _serve(self) -> None:
        while True:
            try:
                plain, _ = self._listening.accept()
            except OSError:
                return
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(self._directory / "shown.pem")
            try:
                with context.wrap_socket(plain, server_side=True) as secure:
                    secure.recv(1)
            except OSError:
                continue

    def close(self) -> None:
        self._listening.shutdown(socket.SHUT_RDWR)  # unblocks the thread in accept()
        self._listening.close()


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    server = Server(tmp_path)
    monkeypatch.setattr(watched, "PORTS", {"apiserver": server.port})
    yield server
    with contextlib.suppress(OSError):
        server.close()


@pytest.fixture
def report(host: Host) -> StatusReporter:
    pki = host.path(CA_FILES["kubernetes"])
    pki.parent.mkdir(parents=True)
    pki.write_text(NEW.certificate + OLD.certificate)
    return StatusReporter("n1", host.root)


def put(host: Host, certificate: str) -> None:
    path = next(c.path for c in certificates(SPEC.cluster, SPEC.node) if c.name == "apiserver")
    assert path is not None
    host.path(path).write_text(certificate)


def states(report: StatusReporter) -> dict[str, CertificateState]:
    return {state.name: state for state in report.status().certificates}


async def test_new_file_is_distinguished_from_the_served_certificate(
    host: Host, report: StatusReporter, server: Server
) -> None:
    watch, old, new = CertificateWatcher(Scope(host, report, lambda: SPEC)), leaf(OLD), leaf(NEW)
    server.show(old)
    put(host, old)
    await watch.check_and_report()
    found = states(report)
    assert (found["apiserver"].served, found["apiserver"].served_not_after) == ("this", identity.not_after(old))
    assert found["apiserver"].issuer_key_id == found["ca (2)"].issuer_key_id != found["ca"].issuer_key_id
    assert {name: each.bundled_with for name, each in found.items() if each.bundled_with} == {"ca (2)": "ca"}
    put(host, new)
    await watch.check_and_report()
    found = states(report)
    assert (found["apiserver"].served, found["apiserver"].issuer_key_id) == ("another", found["ca"].issuer_key_id)
    server.show(new)
    await watch.check_and_report()
    assert states(report)["apiserver"].served == "this"
    server.close()
    await watch.check_and_report()
    assert states(report)["apiserver"].served == "nothing"


async def test_corrupt_file_hides_no_other_and_a_reset_host_reports_none(host: Host, report: StatusReporter) -> None:
    watch = CertificateWatcher(Scope(host, report, lambda: SPEC))
    host.path("/etc/kubernetes/admin.conf").write_text("users: [")
    put(host, "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n")
    await watch.check_and_report()
    assert states(report).keys() == {"ca", "ca (2)", "apiserver"}
    assert states(report)["apiserver"].not_after == 0.0
    await CertificateWatcher(Scope(host, report, lambda: None)).check()
    assert states(report) == {}


async def test_a_timeout_does_not_hide_that_the_old_certificate_is_served(
    host: Host, report: StatusReporter, server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    watch = CertificateWatcher(Scope(host, report, lambda: SPEC))
    server.show(leaf(OLD))
    put(host, leaf(NEW))
    await watch.check_and_report()
    with socket.create_server(("127.0.0.1", 0)) as slow:
        monkeypatch.setattr(watched, "PORTS", {"apiserver": slow.getsockname()[1]})
        monkeypatch.setattr(watched, "TIMEOUT", 0.05)
        await watch.check_and_report()
    assert states(report)["apiserver"].served == "another"
