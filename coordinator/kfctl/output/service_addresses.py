"""Format the addresses of Services for `kfctl vip status`. Does no I/O."""

from __future__ import annotations

from kubefort.model.overview import Overview, ServiceAddressOverview

from kfctl.output.formatting import columns


def _backups(entry: ServiceAddressOverview) -> tuple[str, ...]:
    return tuple(name for name in entry.candidates if name not in entry.holders)


def document(overview: Overview) -> list[dict[str, object]]:
    """Return the JSON output. `holder` is empty unless exactly one host reports holding the address."""
    return [
        {
            "address": each.address,
            "service": each.service,
            "holder": each.holders[0] if len(each.holders) == 1 else "",
            "holders": each.holders,
            "backups": _backups(each),
            "draining": each.draining,
            "externalTrafficPolicy": "Local" if each.local else "Cluster",
        }
        for each in overview.service_addresses
    ]


def page(overview: Overview) -> str:
    """Return the table of addresses and their problems, or "" if the cluster has no pool."""
    pool = overview.cluster.service_load_balancer if overview.cluster else None
    if pool is None:
        return ""
    in_use = {each.address for each in overview.service_addresses}
    parts = [columns([("Service addresses", f"{', '.join(pool.addresses)} ({len(in_use)} in use)")])]
    disconnected = {host.name for host in overview.hosts if not host.connected}
    rows = [
        (
            each.address,
            each.service,
            ",".join(each.holders) or ("unknown" if disconnected.intersection(each.candidates) else "none"),
            ",".join(_backups(each)) or "-",
            "Local" if each.local else "Cluster",
            ",".join(each.draining) or "-",
        )
        for each in overview.service_addresses
    ]
    if rows:
        parts.append(columns([("ADDRESS", "SERVICE", "HOLDER", "BACKUPS", "POLICY", "DRAINING"), *rows]))
    notes = [f"  {each.message}" for each in overview.service_problems]
    for host in overview.hosts:
        if host.connected and host.status is not None and (status := host.status.service_addresses) is not None:
            notes += (f"  {host.name}: {each}" for each in status.warnings)
            notes += (f"  {host.name}: receives no advertisements from {each}" for each in status.silent_peers)
    if notes:
        parts.append("\n".join(("Warnings:", *notes)))
    return "\n\n".join(parts)
