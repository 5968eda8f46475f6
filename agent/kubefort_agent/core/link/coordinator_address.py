"""Read the coordinator's address from /etc/kubefort/agent.yaml, and find and save it again after it has changed."""

from __future__ import annotations

import ipaddress
import re
from pathlib import Path

from kubefort.errors import InvalidInput, KubefortError
from kubefort.kubeadm.addresses import host_port
from kubefort.kubeadm.flags import loopback
from kubefort.kubeadm.names import COORDINATOR_ADDRESS
from kubefort.model.document import Document, decode
from kubefort.model.hosts.spec import NodeSpec
from kubefort.system import files, log, paths

from kubefort_agent.core.link import kubelet_api
from kubefort_agent.system import Host, facts

MAX_NODE_BYTES = 1 << 20

_log = log.get("link")


class AgentConfig(Document, frozen=True):
    """The agent's configuration. `coordinator` lists the host:port addresses of FleetService, tried in order."""

    coordinator: tuple[str, ...] = ()


def load_config(path: Path) -> AgentConfig:
    """Read the file, or return the defaults if it is missing or empty. Raises InvalidInput if it is malformed."""
    import msgspec
    import yaml

    try:
        data = yaml.safe_load(path.read_bytes())
    except FileNotFoundError:
        return AgentConfig()
    except (yaml.YAMLError, ValueError, RecursionError, OverflowError) as error:
        raise InvalidInput(f"{path}: {error}") from error
    if data is None:
        return AgentConfig()
    return decode(msgspec.json.encode(data), AgentConfig, str(path))


def known(host: Host, spec: NodeSpec | None) -> tuple[str, ...]:
    """Return the addresses (host:port) to try. A host that has lost its address first looks for its own coordinator."""
    try:
        configured = load_config(host.path(paths.AGENT_CONFIG)).coordinator
    except InvalidInput as error:  # the agent still tries the control-plane hosts
        _log.error("cannot read the coordinator's address; run `kfctl address reconnect ADDRESS`", error=error.message)
        configured = ()
    if spec is not None and host.path(paths.COORDINATOR).exists() and spec.node.address not in facts.addresses():
        return (host_port(loopback(spec.node.address), paths.FLEET_PORT), *configured)
    return configured


async def announced(host: Host, spec: NodeSpec | None) -> tuple[str, ...]:
    """Return the address (host:port) that a coordinator has left on this host's Node, or ().

    It is only a hint: the server there must still present a certificate from the fleet CA.
    """
    if spec is None or not spec.reaches("node"):
        return ()
    try:
        path = f"/api/v1/nodes/{spec.node.name}?resourceVersion=0"  # from the cache, not from etcd
        node = await kubelet_api.read(host, spec, path, MAX_NODE_BYTES)
        address = ipaddress.ip_address(node["metadata"]["annotations"][COORDINATOR_ADDRESS])
    except (KubefortError, ValueError, LookupError, TypeError):
        return ()
    return (host_port(str(address), paths.FLEET_PORT),)


def follow(host: Host, held: NodeSpec | None, new: NodeSpec) -> bool:
    """Replace the addresses that a new spec changes in agent.yaml and kfctl.json. Return whether to reconnect.

    Call it before the spec is stored, so that a crash repeats it.
    """
    if held is None or new.generation <= held.generation or new.term < held.term:
        return False
    before = {node.name: node.address for node in (held.node, *held.peers)}
    moved = {
        host_port(before[node.name], paths.FLEET_PORT): host_port(node.address, paths.FLEET_PORT)
        for node in (new.node, *new.peers)
        if before.get(node.name, node.address) != node.address
    }
    if not moved:
        return False
    pattern = re.compile(rf"(?<![\w.])(?:{'|'.join(map(re.escape, moved))})\b")
    changed = False
    for path in (paths.AGENT_CONFIG, paths.OPERATOR_CONFIG):
        try:
            text = host.path(path).read_text()
            if pattern.search(text):
                mode = host.path(path).stat().st_mode & 0o777
                files.write(host.path(path), pattern.sub(lambda found: moved[found[0]], text), mode)
                changed = True
        except FileNotFoundError:
            continue
        except (OSError, UnicodeDecodeError) as error:
            _log.warning("cannot save the coordinator's new address", file=str(path), error=str(error))
    return changed or bool(new.store_epoch)
