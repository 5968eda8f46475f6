"""A new cluster takes the proxy in the environment of `kfctl init`, or the command says what to add."""

import dataclasses
import textwrap
from pathlib import Path

import pytest
import yaml
from kfctl.actions.setup.init_config import InitOptions, requested_cluster
from kfctl.actions.setup.init_proxy import CHECK, inherited_proxy, kubectl_warning, unused_proxy_warning
from kubefort.config.loader import ClusterFile
from kubefort.errors import Refused
from kubefort.model.settings import http_proxy
from kubefort.model.settings.addons import Addon
from kubefort.model.settings.cluster import Cluster, Proxy
from msgspec.structs import replace

URL = "http://proxy.example.org:3128"
FILE = ClusterFile(api_version="kubefort.dev/v1", kind="Cluster")
PLAIN = InitOptions(Path(), None, None, "192.0.2.100", None, (), (), (), ())
WITH_ADDONS = dataclasses.replace(PLAIN, basic_addons=True)


@pytest.mark.parametrize("variables", [{"https_proxy": URL}, {"HTTPS_PROXY": "proxy.example.org:3128"}])
def test_cluster_takes_the_proxy_but_not_for_its_own_addresses(variables: dict[str, str]) -> None:
    proxy = inherited_proxy(WITH_ADDONS, FILE, {**variables, "no_proxy": ".corp, a.example,"}, pytest.fail)
    cluster, _ = requested_cluster(dataclasses.replace(WITH_ADDONS, proxy=proxy), FILE, ["v1.36.8"])
    assert http_proxy.of_cluster(cluster, "https://ghcr.io") == URL
    for host in ("registry.corp", "a.example", "192.0.2.100", "10.96.0.1"):
        assert http_proxy.of_cluster(cluster, f"https://{host}") is None


@pytest.mark.parametrize("variables", [{}, {"http_proxy": URL}, {"https_proxy": URL, "no_proxy": "*"}])
def test_no_proxy_for_https_changes_nothing(variables: dict[str, str]) -> None:
    assert inherited_proxy(WITH_ADDONS, FILE, variables, pytest.fail) is None


def test_proxy_in_the_file_wins() -> None:
    file = replace(FILE, proxy=Proxy(https_proxy=URL))
    assert inherited_proxy(WITH_ADDONS, file, {"https_proxy": "http://localhost:1"}, pytest.fail) is None


@pytest.mark.parametrize(
    "url", ["http://bob:s3cret/#@@proxy:1", "bob:s3cret@proxy:1", "localhost:1", "127.0.0.1:1", "[::1]:1", "ftp://[a"]
)
def test_proxy_that_is_not_taken_stops_only_a_download_of_addons(url: str) -> None:
    environment = {"https_proxy": url}
    with pytest.raises(Refused) as refusal:
        inherited_proxy(WITH_ADDONS, FILE, environment, pytest.fail)
    warnings: list[str] = []
    ignoring = dataclasses.replace(WITH_ADDONS, ignored=(CHECK,))
    with_bundle = dataclasses.replace(WITH_ADDONS, bundles=(Path(),))
    for options in (PLAIN, ignoring, with_bundle):
        assert inherited_proxy(options, FILE, environment, warnings.append) is None
    assert len(warnings) == 3
    assert "s3cret" not in f"{refusal.value} {warnings}"


def test_file_without_a_proxy_gets_the_lines_to_add() -> None:
    options = dataclasses.replace(PLAIN, cluster_file=Path("cluster.yaml"))
    file = replace(FILE, addons=(Addon("local-path"),))
    with pytest.raises(Refused) as refusal:
        inherited_proxy(options, file, {"https_proxy": URL, "no_proxy": "*.corp"}, pytest.fail)
    lines = [line for line in refusal.value.hint.splitlines() if line.startswith(" ")]
    assert yaml.safe_load(textwrap.dedent("\n".join(lines))) == {"proxy": {"httpsProxy": URL, "noProxy": ["*.corp"]}}


def test_the_invalid_entry_of_no_proxy_is_named() -> None:
    with pytest.raises(Refused, match="<local>"):
        inherited_proxy(WITH_ADDONS, FILE, {"https_proxy": URL, "no_proxy": "a.example,<local>"}, pytest.fail)


def test_existing_cluster_is_compared_with_the_proxy_without_its_login() -> None:
    cluster = Cluster("v1.36.8", proxy=Proxy(https_proxy=URL))
    assert unused_proxy_warning(cluster, {}) is None
    assert unused_proxy_warning(cluster, {"https_proxy": "http://bob:s3cret@proxy.example.org:3128/"}) is None
    warning = unused_proxy_warning(cluster, {"https_proxy": "bob:s3cret://@other:1"})
    assert warning is not None
    assert "httpsProxy: http://other:1" in warning
    assert "s3cret" not in warning


@pytest.mark.parametrize("name", ["no_proxy", "NO_PROXY"])
def test_the_command_for_kubectl_exempts_the_api(name: str) -> None:
    cluster = Cluster("v1.36.8", endpoint="192.0.2.100:6443")
    assert kubectl_warning(cluster, {}) is None
    warning = kubectl_warning(cluster, {"https_proxy": URL, name: ".corp"})
    assert warning is not None
    assert warning.endswith(f'export {name}="${name},192.0.2.100"')
    assert kubectl_warning(cluster, {"https_proxy": URL, name: ".corp,192.0.2.100"}) is None
