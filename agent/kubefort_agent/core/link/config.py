"""/etc/kubefort/agent.yaml."""

from __future__ import annotations

from pathlib import Path

from kubefort.errors import InvalidInput
from kubefort.model.document import Document, decode


class AgentConfig(Document, frozen=True):
    """The agent's configuration. `coordinator` lists the host:port addresses of FleetService, tried in order."""

    coordinator: tuple[str, ...] = ()


def load(path: Path) -> AgentConfig:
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
