"""Install and uninstall an add-on's Helm release. Every step is safe to repeat after a crash."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from urllib.parse import quote

from kubefort.errors import KubefortError, Refused, Unavailable
from kubefort.model import addons
from kubefort.model.addons import HELM, Addon, Chart
from kubefort.model.cluster import Cluster
from kubefort.model.document import Object
from kubefort.system import paths
from msgspec.structs import replace

from kubefort_coordinator.clients import helm
from kubefort_coordinator.clients.helm import Helm, HelmFailed
from kubefort_coordinator.clients.kubernetes import releases
from kubefort_coordinator.clients.kubernetes.client import KubernetesClient, NotServed
from kubefort_coordinator.clients.kubernetes.releases import Revision
from kubefort_coordinator.cluster.addons import content, inventory
from kubefort_coordinator.cluster.addons.inventory import CREATED, POLICY, RELEASE_NAME, RELEASE_NAMESPACE
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.state.records.addons import AddonRecord, ObjectRef, Release

UNINSTALL_TIMEOUT_S = 120.0
_NO_RELEASE = "never"
"""The `first_deployed` of a release that is gone although its objects may remain. No other release matches it."""
_MANAGED_BY_HELM = {"app.kubernetes.io/managed-by": "Helm"}


def binary(coordinator: Coordinator, cluster: Cluster) -> Path:
    """Return helm from the cluster's bundle, or else from another one. Raises Refused if there is none."""
    if found := _from_bundles(coordinator, cluster, "binary", HELM):
        found.chmod(0o700)
        return found
    raise Refused(
        f"cannot install or remove charts: the bundle for {cluster.kubernetes_version} has no helm binary",
        f"to add helm and change no other file, run `kfctl bundle create --base {_stored(cluster)} --output-dir DIR`, "
        "then `kfctl bundle add DIR`",
    )


def require_installable(coordinator: Coordinator, cluster: Cluster, addon: Addon) -> None:
    """Raise Refused if a chart lacks helm, or would be downloaded although the cluster accepts only signed bundles."""
    if (chart := addon.chart) is None:
        return
    binary(coordinator, cluster)
    is_stored = chart.path or content.record_of(coordinator, addon).chart[0] == chart.artifact_name
    if cluster.trusted_keys and not is_stored and not _from_bundles(coordinator, cluster, "chart", chart.artifact_name):
        raise Refused(
            f"cannot download the chart {chart.name} {chart.version}: trustedKeys is set, and no signed bundle has it",
            f"run `kfctl bundle create --config cluster.yaml --base DIR` with a copy of {_stored(cluster)}, then "
            "`kfctl bundle sign` and `kfctl bundle add`; or download the chart yourself, and set its path",
        )


def _stored(cluster: Cluster) -> Path:
    return paths.COORDINATOR / "bundles" / cluster.kubernetes_version


def _from_bundles(coordinator: Coordinator, cluster: Cluster, kind: str, name: str) -> Path | None:
    bundles = coordinator.bundles
    for manifest in sorted(bundles.all(), key=lambda each: each.kubernetes_version != cluster.kubernetes_version):
        for line in (each for each in manifest.artifacts if (each.kind, each.name) == (kind, name)):
            with contextlib.suppress(Refused):
                bundles.require_signed(manifest.kubernetes_version, cluster.trusted_keys)
                return bundles.path(manifest.kubernetes_version, line)
    return None


async def fetch(coordinator: Coordinator, addon: Addon) -> None:
    """Store a chart of a repository, from a bundle if one has it. Does nothing if it is stored already."""
    chart, record = addon.chart, content.record_of(coordinator, addon)
    if chart is None or chart.path or record.chart[0] == chart.artifact_name:
        return
    cluster = coordinator.records.require_cluster().cluster
    require_installable(coordinator, cluster, addon)
    if found := _from_bundles(coordinator, cluster, "chart", chart.artifact_name):
        archive = _read(found, chart)
    else:
        with helm.session(binary(coordinator, cluster), coordinator.directory) as session:
            try:
                archive = _read(await session.pull(chart, _proxy(coordinator, cluster)), chart)
            except HelmFailed as error:
                raise KubefortError(
                    f"no bundle has the chart {chart.name} {chart.version}, and the download failed: {error.message}",
                    "check the name and version; in an air gap, run `kfctl bundle create --config cluster.yaml --base "
                    f"DIR` with a copy of {_stored(cluster)}, and `kfctl bundle add`; then re-run the command",
                ) from error
    coordinator.records.put_addon(replace(record, chart=(chart.artifact_name, coordinator.pki.store_file(archive))))


def _read(archive: Path, chart: Chart) -> bytes:
    if archive.stat().st_size > addons.MAX_BYTES:
        raise KubefortError(f"the chart {chart.name} is larger than {addons.MAX_BYTES} bytes")
    return archive.read_bytes()


def _proxy(coordinator: Coordinator, cluster: Cluster) -> dict[str, str]:
    if (proxy := cluster.proxy) is None:
        return {}
    login = ""
    if proxy.username:
        password = content.stored(coordinator, proxy.password_file).rstrip(b"\r\n")
        login = f"{quote(proxy.username, safe='')}:{quote(password, safe='')}@"
    urls = {"HTTP_PROXY": proxy.http_proxy, "HTTPS_PROXY": proxy.https_proxy}
    found = {name: url.replace("://", f"://{login}", 1) for name, url in urls.items()}
    return found | {"NO_PROXY": ",".join(proxy.no_proxy)}


async def install(coordinator: Coordinator, addon: Addon) -> None:
    """Install or upgrade the release. Raises Refused if someone else installed it, and HelmFailed."""
    assert addon.chart is not None
    await fetch(coordinator, addon)
    api, records = coordinator.kubernetes(), coordinator.records
    record = content.record_of(coordinator, addon)
    history = await releases.history(api, record.namespace, record.name)
    if history and not await is_own(api, record, history[-1]):
        raise Refused(
            f"the Helm release {record.key} exists, and Kubefort did not install it",
            "remove the add-on from cluster.yaml, or uninstall the release with helm",
        )
    record = await _observed(api, record, history)
    deployed, unwanted = any(each.status in ("deployed", "superseded") for each in history), history
    if deployed and history[-1].status not in ("uninstalling", "uninstalled"):
        unwanted = [each for each in history if each.status.startswith("pending-")]  # they make helm refuse
    known = record.release.first_deployed if record.release and unwanted != history else ""
    record = replace(record, release=Release(known))
    records.put_addon(record)
    for revision in unwanted:  # the objects stay, and helm adopts them because they name this release
        await api.delete("Secret", revision.secret, revision.namespace)
    server = api.server
    try:
        with _session(coordinator, api, addon.timeout_seconds) as session:
            archive = content.stored(coordinator, addon.chart.path or record.chart[1])
            session.load(archive, list(content.texts(coordinator, addon)))
            await _prepare(coordinator, api, session, record)
            await session.upgrade(record.name, record.namespace, addon.timeout_seconds)
    except HelmFailed as error:
        history = await releases.history(api, record.namespace, record.name)
        records.put_addon(await _observed(api, record, history))
        if api.server != server:
            raise Unavailable(f"the API server at {server} stopped responding while helm ran") from error
        raise
    history = await releases.history(api, record.namespace, record.name)
    record = await _observed(api, record, history)
    await _unmark_kept(api, record, history[-1])
    records.put_addon(replace(record, release=record.release and replace(record.release, revision=history[-1].uid)))


async def _unmark_kept(api: KubernetesClient, record: AddonRecord, latest: Revision) -> None:
    """Remove CREATED from the objects that the chart itself keeps. Otherwise POLICY counts as set by `_prepare`."""
    manifest = (await releases.content(api, latest)).manifest
    for _, each in releases.documents(manifest) if POLICY in manifest else ():
        await asyncio.sleep(0)
        if inventory.annotations_of(each["metadata"]).get(POLICY) == "keep":
            for ref in (r for r in record.objects if (r.kind, r.name) == (each["kind"], each["metadata"]["name"])):
                if CREATED in inventory.annotations_of(await inventory.metadata(api, ref)):
                    await inventory.annotate(api, ref, {CREATED: None})


async def is_own(api: KubernetesClient, record: AddonRecord, latest: Revision) -> bool:
    """Return whether the release that ends with this revision is the add-on's."""
    info = (await releases.content(api, latest)).info
    # "" means that helm was interrupted. Had it succeeded, the revision would have the description.
    known = (info.first_deployed,) if latest.status == "deployed" else ("", info.first_deployed)
    is_recorded = record.release is not None and record.release.first_deployed in known
    return is_recorded or info.description == helm.DESCRIPTION


async def _observed(api: KubernetesClient, record: AddonRecord, history: Sequence[Revision]) -> AddonRecord:
    """Return the record with the objects of the latest revision, whether or not it succeeded."""
    if not history:
        return replace(record, release=Release(_NO_RELEASE) if record.objects or record.stale else None)
    latest = await releases.content(api, history[-1])
    objects = [ref for _, ref in await _refs(api, record, latest.manifest)]
    return replace(inventory.with_objects(record, objects), release=Release(latest.info.first_deployed))


async def _refs(api: KubernetesClient, record: AddonRecord, manifest: str) -> list[tuple[str, ObjectRef]]:
    """Return the text and the reference of each object of a manifest whose kind exists."""
    found = []
    for text, each in releases.documents(manifest):
        await asyncio.sleep(0)  # a large chart takes seconds to parse
        with contextlib.suppress(NotServed):
            found.append(
                (text, inventory.ref_of(record.name, each, await inventory.locate(api, each, record.namespace)))
            )
    return found


async def _prepare(coordinator: Coordinator, api: KubernetesClient, session: Helm, record: AddonRecord) -> None:
    """Create the namespace, take over objects that move here, and keep helm from deleting any. Pruning does that."""
    rendered: dict[tuple[str, ...], ObjectRef] = {}
    with contextlib.suppress(HelmFailed):  # the upgrade reports the error, unless the chart only needs the cluster
        groups = (await api.request("GET", "/apis"))["groups"]
        served = [each["groupVersion"] for group in groups for each in group["versions"]]
        manifest = await session.template(record.name, record.namespace, await api.version(), served)
        rendered = {ref.identity: ref for _, ref in await _refs(api, record, manifest)}
    marks = {RELEASE_NAME: record.name, RELEASE_NAMESPACE: record.namespace}
    namespace: Object = {"name": record.namespace}
    if ("", "Namespace", "", record.namespace) in rendered:
        namespace |= {"annotations": marks, "labels": _MANAGED_BY_HELM}
    await api.create_if_missing({"apiVersion": "v1", "kind": "Namespace", "metadata": namespace})
    others = (each for each in coordinator.records.addons() if each.key != record.key)
    moving = {ref.identity for each in others for ref in (*each.objects, *each.stale)}
    for ref in (ref for identity, ref in rendered.items() if identity in moving):
        if (live := await inventory.metadata(api, ref)) and inventory.is_ours(coordinator.records, live):
            await inventory.annotate(api, ref, marks, _MANAGED_BY_HELM)
    for ref in (*record.objects, *record.stale):
        if inventory.holds_data(ref) or ref.network or ref.identity not in rendered:
            live = await inventory.metadata(api, ref)
            if live and inventory.annotations_of(live).get(POLICY) != "keep":
                created = {CREATED: "true"} if inventory.is_ours(coordinator.records, live) else {}
                await inventory.annotate(api, ref, {POLICY: "keep", **created})


async def refresh(coordinator: Coordinator, record: AddonRecord) -> AddonRecord:
    """Record the objects of a release that is about to be removed, or that the release is no longer the add-on's."""
    if record.release is not None:
        api = coordinator.kubernetes()
        history = await releases.history(api, record.namespace, record.name)
        if history and not await is_own(api, record, history[-1]):
            record = replace(record, release=None)
        elif history:
            record = await _observed(api, record, history)
        coordinator.records.put_addon(record)
    return record


async def uninstall(coordinator: Coordinator, record: AddonRecord, doomed: Collection[ObjectRef]) -> str:
    """Uninstall the release, which deletes only `doomed`. Return a warning if its hooks failed and were skipped."""
    api = coordinator.kubernetes()
    history = await releases.history(api, record.namespace, record.name) if record.release else []
    if not history:
        return ""
    listed = await _refs(api, record, (await releases.content(api, history[-1])).manifest)
    kept = {text for text, ref in listed if ref not in doomed}
    manifest = "".join(dict.fromkeys(f"---\n{text}\n" for text, _ in listed if text not in kept))
    await releases.set_manifest(api, history[-1], manifest)
    with _session(coordinator, api, 2 * UNINSTALL_TIMEOUT_S) as session:
        try:
            await session.uninstall(record.name, record.namespace, UNINSTALL_TIMEOUT_S, hooks=True)
        except HelmFailed:  # otherwise a chart with a broken hook could never be removed
            if await releases.history(api, record.namespace, record.name):
                await session.uninstall(record.name, record.namespace, UNINSTALL_TIMEOUT_S, hooks=False)
            return f"add-on {record.name}: helm uninstall failed, so the release was removed without its hooks"
    return ""


@contextlib.contextmanager
def _session(coordinator: Coordinator, api: KubernetesClient, seconds: float) -> Iterator[Helm]:
    """Yield helm with a certificate that expires soon after `seconds`, for the server that `api` last reached."""
    lifetime = datetime.timedelta(seconds=seconds + 900)
    credentials = coordinator.credentials.temporary_admin(lifetime)
    with helm.session(
        binary(coordinator, coordinator.records.require_cluster().cluster), coordinator.directory
    ) as found:
        found.connect(api.server, *credentials)
        yield found
