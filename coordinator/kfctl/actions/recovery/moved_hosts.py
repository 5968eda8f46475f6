"""Recognize that no coordinator leads because control-plane hosts have other addresses, and name the command."""

from kubefort import findings
from kubefort.model.reports import fixes
from kubefort.model.reports.health import Finding

from kfctl.actions.recovery.cluster_view import ClusterView


def diagnose(view: ClusterView, lost_address: str | None) -> Finding | None:
    """Return the finding if new addresses explain the missing leader. `lost_address` is this host's, or None."""
    # With most hosts silent, they may as well be off, or still have a leader on a network that this host has left.
    if not view.has_replica or view.with_leader or not view.has_majority:
        return None
    evidence = {name: f"{name} answers at {address}" for name, address in view.moved_to.items()}
    has_unknown_address = lost_address is not None and view.host not in view.moved_to
    if has_unknown_address:
        evidence[view.host] = f"{view.host} no longer has {lost_address}"
    host = _best_host(view, has_unknown_address=has_unknown_address)
    if not evidence or host is None:
        return None
    names = tuple(sorted(evidence))
    when = "runs one coordinator there until etcd has a quorum again"
    return findings.ADDRESS_LOST.report(
        "control-plane hosts have other addresses, so etcd has no quorum and no coordinator leads",
        "; ".join(evidence[name] for name in names),
        fixes=(fixes.kfctl("address", "set", "--all", when=when, host=host),),
        hosts=names,
    )


def _best_host(view: ClusterView, *, has_unknown_address: bool) -> str | None:
    """Return a host with the newest copy of the coordinator state, if possible at an address that the agents try."""
    newest = view.newest
    if newest != view.host or not has_unknown_address:
        return newest
    copies = view.copies
    equally_new = [name for name in copies if name != view.host and copies[name].position == copies[view.host].position]
    return equally_new[0] if equally_new else newest
