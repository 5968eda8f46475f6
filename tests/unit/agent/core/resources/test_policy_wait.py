"""The CNI configuration of a host that enforces network policies."""

import json
from pathlib import Path

from kubefort_agent.core.components.runtime import pod_network
from kubefort_agent.core.resources.file import File
from kubefort_agent.core.resources.pod_mtu import CNI_CONFIG, configured_mtu
from kubefort_agent.system import Host
from msgspec.structs import replace

from tests.support.agent.specs import CP1, make_context

NODE = replace(CP1, pod_cidrs=("10.244.0.0/24",))


async def chain(host: Host, mode: str) -> list[str]:
    for resource in pod_network(make_context(node=NODE, network_policies=mode, pod_mtu=1400)):
        await resource.apply(host)
    return [plugin["type"] for plugin in json.loads(host.path(CNI_CONFIG).read_text())["plugins"]]


async def test_only_enforcement_adds_the_wait_to_the_chain(tmp_path: Path) -> None:
    host = Host(tmp_path)
    assert await chain(host, "unmanaged") == ["bridge", "portmap"]
    assert await chain(host, "enforced") == ["kubefort-policy-wait", "bridge", "portmap"]
    assert configured_mtu(host) == 1400


def test_the_plugin_exists_for_as_long_as_the_configuration_names_it() -> None:
    context = make_context(node=NODE, network_policies="enforced")
    plugin, _ = pod_network(context)
    assert isinstance(plugin, File)
    assert (plugin.path.parent, plugin.mode, plugin.late) == (Path(context.facts.cni_bin_dir), 0o755, True)
