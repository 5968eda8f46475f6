"""Turn the label selector of a rollout into the names of its hosts."""

from pathlib import Path

from kubefort.errors import InvalidInput

from kfctl.api.client import connect
from kfctl.cli.host_options import query_of, require_found


async def select_hosts(
    config: Path, names: tuple[str, ...], selector: str | None, *, role: str | None = None, component: str | None = None
) -> tuple[str, ...]:
    """Return the hosts that match a selector and, if there are any, `names`. Without a selector, return `names`.

    A selector matches only hosts that are nodes, and that have `role` and run `component`, if those are given. The
    coordinator gets names, so it authorizes and journals exactly these hosts. Raises InvalidInput if none matches,
    because no names would mean all hosts.
    """
    if selector is None:
        return names
    if not selector.strip():
        raise InvalidInput("the label selector is empty", "pass a selector such as disk=ssd, or leave out --selector")
    query = query_of(role, names=names, selector=selector, brief=True)
    async with connect(config) as client:
        overview = await client.overview(query)
    require_found(overview)
    # The coordinator refuses the whole rollout if one of its hosts is not a node, as after a join that has failed.
    nodes = [host for host in overview.hosts if host.stage == "node"]
    selected = [host.name for host in nodes if component is None or component in host.run_modes]
    if not selected:
        subject = f"{role} host" if role else "host"
        if component:
            subject += f" that runs {component}"
        raise InvalidInput(
            f"no {subject} matches {selector}",
            "a selector matches only the labels set with Kubefort; try it with `kfctl nodes -l SELECTOR`",
        )
    # The overview lists unhealthy hosts first, but a repeated command should have the same order.
    return tuple(sorted(selected))
