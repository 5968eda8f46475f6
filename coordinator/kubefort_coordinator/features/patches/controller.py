"""Learn of patch releases, and download the one that the schedule is about to install."""

from kubefort.errors import InvalidInput, KubefortError, Refused, Unavailable
from kubefort.model.releases import stable_file
from kubefort.model.settings.cluster import Cluster
from kubefort.model.versions import parse
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.features.patches import download, records, rules
from kubefort_coordinator.features.patches.records import PatchLookup, PatchRefusal
from kubefort_coordinator.lifecycle.hosts import outside


class PatchReleases(Controller):
    name = "patches"
    delay_s = 30.0
    interval_s = 60.0
    deadline_s = 2 * download.TIMEOUT_S + 3600.0

    def record_changed(self, kind: str, name: str) -> None:
        if kind == "cluster":  # the settings may name another site
            self.due.set()

    async def check(self) -> None:
        coordinator = self._coordinator
        record = coordinator.records.cluster()
        if record is None or not record.bootstrapped or record.unconfirmed:
            return
        lookup = await _current_lookup(coordinator, record.cluster)
        _record_versions(coordinator, lookup)
        await _download_if_due(coordinator)


async def _current_lookup(coordinator: Coordinator, cluster: Cluster) -> PatchLookup | None:
    """Ask the site if that is due, and return the last lookup. Return None if the cluster does not ask."""
    if not rules.asks_site(cluster):
        return None
    minor = parse(cluster.kubernetes_version).minor
    url = stable_file.url_of(cluster.patches.binaries_url, minor)
    last = records.load(coordinator.records).lookup
    now = coordinator.clock()
    if not rules.is_lookup_due(last, url, now):
        return last
    earlier_answer = last.newest if last is not None and last.url == url else ""
    try:
        content = await outside.get(coordinator, url, stable_file.MAX_BYTES)
        return PatchLookup(url, now, stable_file.parse(content, minor, url))
    except Unavailable as error:
        return PatchLookup(url, now, earlier_answer, f"cannot fetch {url}: {error.message}")
    except InvalidInput as error:
        return PatchLookup(url, now, earlier_answer, error.message)


def _record_versions(coordinator: Coordinator, lookup: PatchLookup | None) -> None:
    """Store the lookup, and since when each newer patch has been known."""
    cluster = coordinator.records.require_cluster().cluster
    published = [lookup.newest] if lookup is not None and lookup.newest else []
    stored = coordinator.bundles.directories() if lookup is not None or cluster.patches.windows else set()
    newer = rules.newer_patches(cluster.kubernetes_version, [*published, *filter(coordinator.bundles.has, stored)])
    installable = [version for version in newer if _is_installable(coordinator, cluster, version)]

    old = records.load(coordinator.records)
    now = coordinator.clock()
    known_since = {version: min(now, old.known_since.get(version, now)) for version in newer}
    new = replace(old, lookup=lookup, known_since=known_since, installable=installable[-1] if installable else "")
    if new.refusal is not None and new.refusal.version != rules.next_patch(new, cluster):
        new = replace(new, refusal=None)
    records.save(coordinator.records, new)


def _is_installable(coordinator: Coordinator, cluster: Cluster, version: str) -> bool:
    """Return whether the schedule may install a known version. No download is signed with the trusted keys."""
    if not cluster.trusted_keys:
        return True
    try:
        coordinator.bundles.require_signed(version, cluster.trusted_keys)
    except Refused, InvalidInput:
        return False
    return True


async def _download_if_due(coordinator: Coordinator) -> None:
    """Download the next patch once its delay has passed, so that the download takes no time from the window."""
    cluster = coordinator.records.require_cluster().cluster
    record = records.load(coordinator.records)
    version = rules.next_patch(record, cluster)
    if version is None or coordinator.bundles.has(version):
        return
    now = coordinator.clock()
    if rules.remaining_delay(record, cluster, version, now) or rules.was_just_refused(record, version, now):
        return
    # A new bundle changes the specs of the control-plane hosts, which a running operation may be waiting for.
    if coordinator.records.running():
        return
    refusal = None
    try:
        await download.add_bundle(coordinator, version)
    except KubefortError as error:
        refusal = PatchRefusal(version, coordinator.clock(), error.message)
    else:
        coordinator.events.record("", "PatchDownloaded", f"downloaded the bundle of {version}")
    records.save(coordinator.records, replace(records.load(coordinator.records), refusal=refusal))
