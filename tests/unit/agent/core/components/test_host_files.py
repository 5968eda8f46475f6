"""`files`, `registries` and `proxy` on a host."""

import base64
import json
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from kubefort.errors import KubefortError
from kubefort.model.settings.cluster import ComponentSettings, HostFile, Proxy, Registry, Volume
from kubefort.model.settings.host_files import secret_name
from kubefort_agent.core.components import component, host_files
from kubefort_agent.core.reconcile.converge import CLUSTER, record_undo_steps, remove_unwanted
from kubefort_agent.core.reconcile.ledger import Ledger
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.secret import CACHE_DIRECTORY, Secret
from kubefort_agent.features.preflight.containerd import registry_files
from kubefort_agent.system import Host

from tests.support.agent.specs import CP1, VIP, make_context, make_spec

Place = Callable[[str, str], Path]
STORED = "stored:" + "a" * 32
PASSWORD = 'p@ss "word"/%'
POLICY = "/etc/kubernetes/audit.yaml"
LOGIN: dict[str, Any] = {"username": "puller", "password_file": STORED}
BASIC = base64.b64encode(f"puller:{PASSWORD}".encode()).decode()


@pytest.fixture(autouse=True)
def fetched(place: Place) -> None:
    place(str(CACHE_DIRECTORY / secret_name(STORED)), f"{PASSWORD}\n")


async def converge(host: Host, **cluster: Any) -> list[Resource]:
    """Apply the settings, and check that no diff shows the password and that a second pass has nothing to do."""
    resources = [each for each in host_files.resources(make_context(**cluster)) if not isinstance(each, Secret)]
    for each in resources:
        shown = " ".join((*await each.diff(host), each.key, repr(each)))
        assert PASSWORD not in shown
        assert BASIC not in shown
        await each.apply(host)
        assert await each.diff(host) == ()
    return resources


async def test_mirror_gets_its_own_ca_and_credentials(host: Host) -> None:
    mirrors = ("https://mirror.example:5000/v2/hub", "http://cache.example/")
    mirror = Registry(ca_file=STORED, **LOGIN)
    await converge(host, registries={"docker.io": Registry(mirrors), "mirror.example:5000": mirror})
    assert tomllib.loads(host.path("/etc/containerd/certs.d/docker.io/hosts.toml").read_text()) == {
        "server": "https://registry-1.docker.io",
        "host": {
            mirrors[0]: {
                "capabilities": ["pull", "resolve"],
                "override_path": True,
                "ca": "/etc/containerd/certs.d/mirror.example:5000/kubefort-ca.pem",
                "header": {"authorization": f"Basic {BASIC}"},
            },
            "http://cache.example": {"capabilities": ["pull", "resolve"]},
        },
    }
    assert host.path("/etc/containerd/certs.d/docker.io/hosts.toml").stat().st_mode & 0o077 == 0


async def test_file_without_mirrors_has_the_table_that_containerd_1_requires(host: Host) -> None:
    await converge(host, registries={"a.example": Registry(plain_http=True)})
    text = host.path("/etc/containerd/certs.d/a.example/hosts.toml").read_text()
    assert tomllib.loads(text) == {"server": "http://a.example", "host": {}}


@pytest.mark.parametrize("name", ["hosts.toml", "ca.crt", "client.cert"])
async def test_preflight_names_registry_settings_that_would_be_lost(host: Host, place: Place, name: str) -> None:
    registries = {"a.example": Registry(("https://mirror.example",)), "b.example": Registry(**LOGIN)}
    spec = msgspec.structs.replace(make_context(registries=registries).spec, stage="enrolled")
    place(f"/etc/containerd/certs.d/b.example/{name}", "not affected")
    assert await registry_files(host, spec) == []
    place(f"/etc/containerd/certs.d/a.example/{name}", "the owner's")
    assert [(each.severity, name in each.message) for each in await registry_files(host, spec)] == [("error", True)]
    await converge(host, registries=registries)
    assert await registry_files(host, spec) == []


async def test_credentials_of_the_owner_are_kept(host: Host, place: Place) -> None:
    config = place(str(host_files.LOGINS), json.dumps({"auths": {"theirs.example": {"auth": "eA=="}}, "other": 1}))
    await converge(host, registries={"docker.io": Registry(**LOGIN)})
    auths = {"theirs.example": {"auth": "eA=="}, "https://index.docker.io/v1/": {"auth": BASIC}}
    assert json.loads(config.read_text()) == {"auths": auths, "other": 1}


async def test_removed_credentials_never_come_back(host: Host, place: Place) -> None:
    theirs = {"auths": {"a.example": {"auth": "eA=="}}}
    config, ledger = place(str(host_files.LOGINS), json.dumps(theirs)), Ledger(host.path("/ledger"))
    for names in (["a.example"], ["a.example", "b.example"], ["c.example"], []):
        registries = {name: Registry(**LOGIN) for name in names}
        wanted = [
            each for each in host_files.resources(make_context(registries=registries)) if type(each) is not Secret
        ]
        await record_undo_steps(host, wanted, ledger)
        await remove_unwanted(host, {CLUSTER, *(each.key for each in wanted)}, ledger, late=True)
        await converge(host, registries=registries)
        assert json.loads(config.read_text())["auths"] == theirs["auths"] | {name: {"auth": BASIC} for name in names}
        assert BASIC not in repr(ledger.newest_first())


@pytest.mark.parametrize("content", ["{broken", "[]", '{"auths": 1}'])
async def test_unreadable_credentials_file_is_not_replaced(host: Host, place: Place, content: str) -> None:
    config = place(str(host_files.LOGINS), content)
    with pytest.raises(KubefortError):
        await converge(host, registries={"a.example": Registry(**LOGIN)})
    assert config.read_text() == content


async def test_proxy_environment_has_the_encoded_login_and_the_computed_exceptions(host: Host) -> None:
    await converge(host, vip=VIP, proxy=Proxy(https_proxy="http://proxy:3128", no_proxy=(".corp",), **LOGIN))
    variables = dict(line.split("=", 1) for line in host.path(host_files.PROXY_ENVIRONMENT).read_text().splitlines())
    assert variables.keys() == {"HTTPS_PROXY", "NO_PROXY"}
    assert variables["HTTPS_PROXY"] == "http://puller:p%40ss%20%22word%22%2F%25@proxy:3128"
    expected = {CP1.address, VIP.address, "10.0.0.0/8", "10.244.0.0/16", "10.96.0.0/12", ".cluster.local", ".corp"}
    assert expected <= {*variables["NO_PROXY"].split(",")}


def test_joining_host_does_not_change_the_proxy_exceptions() -> None:
    assert host_files.no_proxy(make_spec()) == host_files.no_proxy(make_spec(peers=()))


async def test_file_of_the_owner_is_hidden_and_restored(host: Host, place: Place) -> None:
    theirs = place(POLICY, PASSWORD)
    (resource,) = host_files.resources(make_context(files=(HostFile(POLICY, content="ours", mode="0640"),)))
    undo = await resource.undo(host)
    await converge(host, files=(HostFile(POLICY, content="ours", mode="0640"),))
    assert (theirs.read_text(), theirs.stat().st_mode & 0o777) == ("ours", 0o640)
    for step in undo:
        await step.run(host)
    assert theirs.read_text() == PASSWORD


@pytest.mark.parametrize(
    ("settings", "listed", "mounts"),
    [
        (ComponentSettings(extra_args={"audit-policy-file": POLICY}), (), 1),
        (ComponentSettings(extra_args={"tls-sni-cert-key": (f"/a.crt,{POLICY}:name.example",)}), (), 1),
        (ComponentSettings(extra_args={"audit-policy-file": f"{POLICY}.old"}), (), 0),
        (ComponentSettings(), ("kube-apiserver",), 1),
        (ComponentSettings(extra_volumes=(Volume("own", POLICY, POLICY),)), ("kube-apiserver",), 1),
    ],
)
def test_file_is_mounted_once_into_its_users(settings: ComponentSettings, listed: tuple[str, ...], mounts: int) -> None:
    context = make_context(
        files=(HostFile(POLICY, STORED, components=listed),), components={"kube-apiserver": settings}
    )
    assert [each.mount_path for each in component("kube-apiserver", context).mounts].count(POLICY) == mounts
    assert POLICY not in [each.mount_path for each in component("kube-scheduler", context).mounts]
