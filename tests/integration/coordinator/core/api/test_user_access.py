"""Follow docs/tasks/user-access.md with a real coordinator, API server, kubectl and OIDC provider."""

import asyncio
import base64
import contextlib
import datetime
import json
import math
import os
import re
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from textwrap import dedent, indent

import pytest
import yaml
from kubefort.config import host_files, loader
from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm import hardening
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.settings.cluster import Cluster
from kubefort.pki import identity
from kubefort.v1.control_pb2 import ReadAuditRequest
from kubefort_agent.core.components import component
from kubefort_agent.core.components.component import Component, Context
from kubefort_agent.system.facts import HostFacts

from tests.lab.artifacts import CURRENT, OLDEST, PACKAGED, fetch_binaries, minor
from tests.support.coordinator.audit_log import audit, entries
from tests.support.coordinator.loopback import hold_port
from tests.support.fleet.cluster import populate
from tests.support.parity import sample
from tests.support.parity.api_server import ApiServer, api_server
from tests.support.paths import REPOSITORY
from tests.support.servers import oidc
from tests.support.servers.ca import CertificateAuthority
from tests.support.servers.processes import eventually
from tests.support.servers.proxy import tunnelling

pytestmark = pytest.mark.e2e

PAGE = REPOSITORY / "docs/tasks/user-access.md"
PROVIDER = "login.example.org"


def block(containing: str) -> str:
    """Return the page's only code block that contains this text."""
    (found,) = (each for each in re.findall(r"```\w+\n(.*?) *```", PAGE.read_text(), re.DOTALL) if containing in each)
    return dedent(found)


@dataclass(frozen=True)
class Shell:
    """A directory in which kubectl acts as the administrator of `server` by default."""

    directory: Path
    server: ApiServer

    def __post_init__(self) -> None:
        certificate, key = self.server.ca.issue("admin", "system:masters").write(self.directory, "admin")
        config = {
            "clusters": [{"name": "a", "cluster": {"server": self.server.url, "certificate-authority": "ca.crt"}}],
            "users": [{"name": "a", "user": {"client-certificate": str(certificate), "client-key": str(key)}}],
            "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
            "current-context": "a",
        }
        (self.directory / "admin.conf").write_text(json.dumps(config))

    async def run(self, script: str, expect: str = "") -> str:
        """Return the output of a script. It must succeed or, with `expect`, fail and print that text."""
        path = f"{self.directory}:{Path(sys.executable).parent}:{fetch_binaries(CURRENT)}:{os.defpath}"
        env = {"PATH": path, "HOME": str(self.directory), "KUBECONFIG": "admin.conf", "KUBEFORT_CONFIG": "kfctl.json"}
        pipe = asyncio.subprocess.PIPE
        process = await asyncio.create_subprocess_exec(
            "sh", "-ec", script, cwd=self.directory, env=env, stdout=pipe, stderr=pipe
        )
        output, errors = (each.decode() for each in await process.communicate())
        assert (process.returncode != 0, expect in errors) == (bool(expect), True), f"{script}\n{output}{errors}"
        return output

    async def grant(self, command: str) -> None:
        """Run a command that binds the role edit, and give that role a rule, as the controller manager would."""
        await self.run(command)
        rules = [{"apiGroups": [""], "resources": ["configmaps"], "verbs": ["list"]}]
        await self.run(f"kubectl patch clusterrole edit --patch '{json.dumps({'rules': rules})}'")

    def plug_in(self, token: str) -> None:
        """Install a stand-in for kubelogin that returns this ID token."""
        answer = {"apiVersion": "client.authentication.k8s.io/v1beta1", "kind": "ExecCredential"}
        plugin = self.directory / "kubectl-oidc_login"
        plugin.write_text(f"#!/bin/sh\necho '{json.dumps(answer | {'status': {'token': token}})}'\n")
        plugin.chmod(0o755)


async def test_certificate_has_the_rights_of_its_groups_until_it_expires(loopback, tmp_path):
    populate(loopback.coordinator, tmp_path / "bundles", 1)
    async with api_server(
        tmp_path, CURRENT, client_ca=loopback.coordinator.credentials.ca("kubernetes").certificate
    ) as api:
        shell = Shell(tmp_path, api)
        here = f"--server {api.url} --certificate-authority ca.crt"
        await shell.run(block("kfctl kubeconfig --user"))
        await shell.run("kfctl kubeconfig --user 'Zoë B' --group a --group developers --group a --ttl 5s > zoe.conf")
        user = json.loads(await shell.run(f"{block('alice.conf auth').strip()} {here} -o json"))["status"]["userInfo"]
        assert (user["username"], user["groups"]) == ("alice", ["developers", "system:authenticated"])

        alice = f"kubectl --kubeconfig alice.conf {here} get configmaps"
        await shell.run(alice, "Forbidden")
        await shell.grant(block("rolebinding developers"))
        await eventually(lambda: shell.run(alice))
        await shell.run(f"{alice} --namespace kube-system", "Forbidden")
        await eventually(lambda: shell.run(alice.replace("alice", "zoe"), "You must be logged in"))
        assert "certificate has expired" in (tmp_path / "apiserver.log").read_text()
        await shell.run("kubectl delete rolebinding developers")
        await eventually(lambda: shell.run(alice, "Forbidden"))

        await shell.run("kfctl kubeconfig --output-file alice.conf", "cannot overwrite")
    async with loopback.control() as stub:
        log = entries(await stub.ReadAudit(ReadAuditRequest()))
    entry = [each for each in log if each.action == "IssueKubeconfig"][1]
    (zoe,) = yaml.safe_load((tmp_path / "zoe.conf").read_text())["users"]
    issued = identity.load_certificate(base64.b64decode(zoe["user"]["client-certificate-data"]).decode())
    assert (zoe["name"].partition("@")[0], entry.user, entry.outcome) == ("Zoë B", "operator/admin", "succeeded")
    assert entry.details == {
        "subject": "Zoë B",
        "groups": "a,developers",
        "serial": f"{issued.serial_number:x}",
        "expires": issued.not_valid_after_utc.isoformat().replace("+00:00", "Z"),
        "lifetime_s": "5.0",
    }


def test_coordinator_checks_names_and_lifetimes(cluster):
    csr = identity.new_csr(identity.new_key(), "system:admin")
    for fields in ({"user": ""}, {"groups": ["a"]}, {"lifetime_s": -1}, {"lifetime_s": math.nan}, {"lifetime_s": 4e7}):
        with pytest.raises(InvalidInput):
            cluster.call("IssueKubeconfig", csr=csr, **fields)
    cluster.wait(1)  # entries with the same time have no order
    with pytest.raises(Refused):
        cluster.call("IssueKubeconfig", csr=csr, user="eve", groups=["system:masters"])
    entry = audit(cluster)[-1]
    assert (entry.outcome, entry.details) == ("refused", {"subject": "eve", "groups": "system:masters"})

    for fields, name, hours in (
        ({}, "kubefort:operator:admin:[0-9a-f]{12}", 365 * 24),
        ({"lifetime_s": 7200}, "kubefort:operator:admin:[0-9a-f]{12}", 2),
        ({"user": "alice"}, "alice", 8),
    ):
        answer = cluster.call("IssueKubeconfig", csr=csr, **fields)
        group, user = identity.subject_names(identity.load_certificate(answer.certificate))
        assert (group, bool(re.fullmatch(name, user))) == ("", True)
        issued_at = datetime.datetime.now(datetime.UTC).timestamp()  # certificates have the real time
        assert round((identity.not_after(answer.certificate) - issued_at) / 3600) == hours

    (cluster.coordinator.directory / "pki/cluster/ca.key").write_text("")  # as with an external CA
    cluster.wait(1)
    with pytest.raises(Refused):
        cluster.call("IssueKubeconfig", csr=csr, user="alice")
    assert audit(cluster)[-1].outcome == "refused"


@contextlib.asynccontextmanager
async def configured(directory: Path, version: str, cluster_yaml: str) -> AsyncIterator[ApiServer]:
    """Run an API server with the flags, variables and mounted files that a cluster.yaml adds to the defaults."""

    def rendered(cluster: Cluster) -> Component:
        spec = NodeSpec(1, cluster, sample.FIRST, "node", artifacts=sample.lab_artifacts(version))
        return component("kube-apiserver", Context(spec, HostFacts(containerd_version="1.7.24")))

    cluster = loader.parse(cluster_yaml.encode(), PAGE.name)[0].cluster(version)
    sources = host_files.read(cluster, directory)
    server, usual = rendered(cluster), rendered(Cluster(version, encryption_at_rest=cluster.encryption_at_rest))
    files = {path: json.dumps(each).encode() for path, each in hardening.documents(server.name, cluster).items()}
    files |= {Path(each.path): sources.get(each.source) or str(each.content).encode() for each in cluster.files}
    for path, content in files.items():
        assert any(path.is_relative_to(each.mount_path) and each.host_path == each.mount_path for each in server.mounts)
        (directory / path.relative_to("/")).parent.mkdir(parents=True, exist_ok=True)
        (directory / path.relative_to("/")).write_bytes(content)
    flags = (each.replace("=/", f"={directory}/") for each in server.command if each not in usual.command)
    async with api_server(directory, version, *flags, environment=server.environment) as running:
        yield running


@pytest.mark.parametrize(
    ("settings", "version", "proxied"),
    [
        ("authentication-config", CURRENT, True),
        pytest.param(
            "authentication-config", next(v for v in PACKAGED if minor(v) == 30), False, marks=pytest.mark.slow
        ),
        pytest.param("oidc-issuer-url: ", CURRENT, False, marks=pytest.mark.slow),
        pytest.param("oidc-issuer-url: ", OLDEST, True, marks=pytest.mark.slow),
    ],
)
async def test_oidc_login(settings: str, version: str, proxied: bool, tmp_path: Path) -> None:
    ca, held = CertificateAuthority(), hold_port()
    port = held.getsockname()[1]
    host = PROVIDER if proxied else f"localhost:{port}"
    (tmp_path / "provider-ca.crt").write_bytes(ca.certificate)
    text = block(settings).replace(f"https://{PROVIDER}", oidc.issuer(host))
    text = re.sub(r"( +)# (  )-----BEGIN.*\n", lambda match: indent(ca.certificate.decode(), match[1] + match[2]), text)
    text = text.replace("# certificateAuthority", "certificateAuthority")
    cluster = yaml.safe_load(text if minor(version) >= 34 else text.replace("k8s.io/v1\n", "k8s.io/v1beta1\n"))
    with held, tunnelling("127.0.0.1", "a:b", port) as (proxy, requested):
        if proxied:
            added = block("HTTPS_PROXY").replace("proxy.example.org:3128", proxy.replace("http://", "a:b@"))
            cluster["components"]["kube-apiserver"] |= yaml.safe_load(added)["components"]["kube-apiserver"]
        # The provider is still down, and the API server must pass /readyz, which is all that a rollout asks of it.
        async with configured(tmp_path, version, yaml.safe_dump(cluster | {"profile": "cis"})) as api:
            shell, alice = Shell(tmp_path, api), "kubectl --kubeconfig oidc.conf get configmaps"
            await shell.run(block("set-credentials").replace("https://api.example.org:6443", api.url))
            async with oidc.provider(tmp_path / "provider", ca, host, port) as provider:
                token, foreign = [await provider.id_token(client) for client in oidc.CLIENTS]
                shell.plug_in(token)
                await eventually(lambda: shell.run(alice, f'User "oidc:{oidc.EMAIL}" cannot list'))
            await shell.grant(block("rolebinding oidc-developers"))
            await eventually(lambda: shell.run(alice))
            await shell.run(f"{alice} --namespace kube-system", "Forbidden")  # in spite of the group system:masters
            assert "oidc:system:masters" in await shell.run(block("oidc.conf auth"))
            shell.plug_in(foreign)
            await shell.run(alice, "You must be logged in")
            assert "expected audience" in (tmp_path / "apiserver.log").read_text()
            assert (await api.client.ready())[0]
    assert set(requested) == ({f"{PROVIDER}:443"} if proxied else set())
