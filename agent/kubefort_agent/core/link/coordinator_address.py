"""Read the coordinator's address from /etc/kubefort/agent.yaml, and find and save it again after it has changed."""

import ipaddress
import re
from pathlib import Path

import msgspec
import yaml
from kubefort.errors import InvalidInput, KubefortError
from kubefort.kubeadm.addresses import host_port
from kubefort.kubeadm.flags import loopback
from kubefort.kubeadm.names import COORDINATOR_ADDRESS
from kubefort.model.document import Document, decode
from kubefort.model.hosts.spec import NodeSpec
from kubefort.system import file_status, files, log, paths

from kubefort_agent.core.link import kubelet_api
from kubefort_agent.system import Host, facts

MAX_NODE_BYTES = 1 << 20

_log = log.get("link")


class AgentConfig(Document, frozen=True):
    """The agent's configuration. `coordinator` lists the host:port addresses of FleetService, tried in order."""

    coordinator: tuple[str, ...] = ()


def load_config(path: Path) -> AgentConfig:
    """Read the file, or return the defaults if it is missing or empty. Raises InvalidInput if it is malformed."""
    try:
        data = yaml.safe_load(path.read_bytes())
    except FileNotFoundError:
        return AgentConfig()
    except (yaml.YAMLError, ValueError, RecursionError, OverflowError) as error:
        raise InvalidInput(f"{path}: {error}") from error
    if data is None:
        return AgentConfig()
    return decode(msgspec.json.encode(data), AgentConfig, str(path))


def configured(host: Host, spec: NodeSpec | None) -> tuple[str, ...]:
    """Return the addresses (host:port) in agent.yaml.

    If this host has a coordinator and has lost its IP address, the loopback address comes before them.
    """
    try:
        addresses = load_config(host.path(paths.AGENT_CONFIG)).coordinator
    except InvalidInput as error:  # the agent still tries the control-plane hosts
        _log.error("cannot read the coordinator's address; run `kfctl address reconnect ADDRESS`", error=error.message)
        addresses = ()
    if (
        spec is not None
        and file_status.exists(host.path(paths.COORDINATOR))
        and spec.node.address not in facts.addresses()
    ):
        return (host_port(loopback(spec.node.address), paths.FLEET_PORT), *addresses)
    return addresses


def former_own(spec: NodeSpec | None) -> tuple[str, ...]:
    """Return the address (host:port) that this host has lost, or (). The coordinator's host may have it now."""
    if spec is None or spec.node.address in facts.addresses():
        return ()
    return (host_port(spec.node.address, paths.FLEET_PORT),)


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
    except KubefortError, ValueError, LookupError, TypeError:
        return ()
    return (host_port(str(address), paths.FLEET_PORT),)


def save_changes(host: Host, stored_spec: NodeSpec | None, new_spec: NodeSpec) -> bool:
    """Replace the addresses that a new spec changes in agent.yaml and kfctl.json. Return whether to reconnect.

    Call it before the spec is stored, so that a crash repeats it.
    """
    # The first spec has nothing to be compared with, and a repeated or outdated one must not bring back an old address.
    if stored_spec is None or new_spec.generation <= stored_spec.generation or new_spec.term < stored_spec.term:
        return False
    new_addresses = _changed_addresses(stored_spec, new_spec)
    if not new_addresses:
        return False
    has_changed_a_file = False
    for path in (paths.AGENT_CONFIG, paths.OPERATOR_CONFIG):
        try:
            if _replace_addresses(host.path(path), new_addresses):
                has_changed_a_file = True
        except FileNotFoundError:
            continue
        except (OSError, UnicodeDecodeError) as error:
            _log.warning("cannot save the coordinator's new address", file=str(path), error=str(error))
    # The addresses of coordinator replicas come from the spec, not from these files.
    has_replicas = bool(new_spec.store_epoch)
    return has_changed_a_file or has_replicas


def _changed_addresses(old_spec: NodeSpec, new_spec: NodeSpec) -> dict[str, str]:
    """Return old host:port → new host:port for each host whose IP address differs between the specs."""
    old_addresses = {node.name: node.address for node in (old_spec.node, *old_spec.peers)}
    changes: dict[str, str] = {}
    for node in (new_spec.node, *new_spec.peers):
        old_address = old_addresses.get(node.name)
        if old_address is not None and old_address != node.address:
            changes[host_port(old_address, paths.FLEET_PORT)] = host_port(node.address, paths.FLEET_PORT)
    return changes


def _replace_addresses(file: Path, new_addresses: dict[str, str]) -> bool:
    """Replace each old address in a text file with its new one, and return whether the file had any."""
    any_old_address = "|".join(re.escape(address) for address in new_addresses)
    # Match whole addresses only: 10.0.0.1:7444 is also the end of 110.0.0.1:7444.
    pattern = re.compile(rf"(?<![\w.])(?:{any_old_address})\b")
    text = file.read_text()
    if not pattern.search(text):
        return False
    mode = file.stat().st_mode & 0o777
    files.write(file, pattern.sub(lambda match: new_addresses[match[0]], text), mode)
    return True
