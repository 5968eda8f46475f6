import json
from typing import Any

import pytest
from kubefort.errors import InvalidInput
from kubefort.model.hosts.spec import Node
from kubefort.model.settings.cluster import ComponentSettings, Proxy
from kubefort_agent.core.components.component import Context
from kubefort_agent.core.components.kubelet import configuration
from kubefort_agent.core.components.runtime import pod_network, runtime
from kubefort_agent.core.resources.containerd_config import ContainerdConfig, CrictlConfig
from kubefort_agent.core.resources.containerd_merge import ContainerdRequirements
from kubefort_agent.core.resources.plugin_links import PluginLinks
from kubefort_agent.core.resources.pod_mtu import CNI_CONFIG
from kubefort_agent.core.resources.unit import Unit
from kubefort_agent.system import Host
from kubefort_agent.system.facts import HostFacts

from tests.support.agent.specs import make_context, make_spec


def needs(context: Context) -> ContainerdRequirements:
    (resource,) = (each for each in runtime(context) if isinstance(each, ContainerdConfig))
    return resource.needs


def test_containerd_gets_the_pause_image_and_the_facts_of_the_host() -> None:
    facts = HostFacts(cgroup_driver="cgroupfs", cni_bin_dir="/usr/lib/cni", oom_restricted=True, selinux=True)
    assert needs(make_context(facts=facts)) == ContainerdRequirements(
        "registry.k8s.io/pause:tag", False, "/usr/lib/cni", own_network=True, oom_restricted=True, selinux=True
    )


@pytest.mark.parametrize(
    "settings",
    [
        {"kubelet": {"cgroupDriver": "cgroupfs"}},
        {"components": {"kubelet": ComponentSettings(extra_args={"cgroup-driver": "cgroupfs"})}},
    ],
)
def test_containerd_follows_the_cgroup_driver_that_the_operator_chose(settings: dict[str, Any]) -> None:
    assert needs(make_context()).systemd_cgroup
    assert not needs(make_context(**settings)).systemd_cgroup


def test_kubelet_and_crictl_use_the_socket_of_the_host() -> None:
    context = make_context(facts=HostFacts(containerd_socket="/data/c.sock"))
    assert CrictlConfig("unix:///data/c.sock") in runtime(context)
    assert configuration(context)["containerRuntimeEndpoint"] == "unix:///data/c.sock"


def test_unit_restarts_containerd_only_for_a_proxy() -> None:
    for proxy in (None, Proxy("http://proxy:3128")):
        (unit,) = (each for each in runtime(make_context(proxy=proxy)) if isinstance(each, Unit))
        assert bool(unit.restart_on) == (proxy is not None)


def test_bundle_without_pause_image_is_rejected() -> None:
    with pytest.raises(InvalidInput, match="no image pause"):
        runtime(Context(make_spec(artifacts=()), HostFacts()))


async def test_pod_addresses_come_from_the_host_cidrs(host: Host) -> None:
    node = Node("cp1", "10.30.0.11", "control-plane", ("10.244.3.0/24", "fd00:2:0:3::/64"))
    (config,) = pod_network(make_context(node=node, pod_mtu=9000))
    await config.apply(host)
    bridge, portmap = json.loads(host.path(CNI_CONFIG).read_text())["plugins"]
    assert bridge["mtu"] == 9000
    assert bridge["ipam"]["ranges"] == [[{"subnet": "10.244.3.0/24"}], [{"subnet": "fd00:2:0:3::/64"}]]
    assert bridge["ipam"]["routes"] == [{"dst": "0.0.0.0/0"}, {"dst": "::/0"}]
    assert bridge["ipMasq"] is False
    assert portmap["capabilities"] == {"portMappings": True}


def test_no_cni_configuration_without_a_routed_network_and_pod_cidrs() -> None:
    assert pod_network(make_context(pod_network="manifest")) == ()
    assert pod_network(make_context(node=Node("cp1", "10.30.0.11", "control-plane"))) == ()


@pytest.mark.parametrize("network", ["manifest", "external"])
def test_other_pod_networks_get_their_plugin_directory(network: str) -> None:
    context = make_context(facts=HostFacts(cni_bin_dir="/usr/lib/cni"), pod_network=network)
    assert needs(context).cni_bin_dir == "/opt/cni/bin"
    assert PluginLinks("/usr/lib/cni") in runtime(context)
