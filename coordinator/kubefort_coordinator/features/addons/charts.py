"""Install and uninstall an add-on's Helm release. Every step is safe to repeat after a crash."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import hashlib
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

from kubefort.errors import KubefortError, Refused, Unavailable, describe
from kubefort.model import document
from kubefort.model.document import Object
from kubefort.model.settings import addons
from kubefort.model.settings.addons import HELM, Addon
from kubefort.model.settings.cluster import Cluster
from kubefort.model.settings.http_proxy import proxy_for
from kubefort.model.settings.named_addons import NamedAddon
from kubefort.system import paths, tls
from msgspec.structs import replace

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient, NotServed
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.operations.stored_files import proxy_variables
from kubefort_coordinator.features.addons import content, helm, inventory, releases
from kubefort_coordinator.features.addons.helm import Helm, HelmFailed
from kubefort_coordinator.features.addons.inventory import MANAGED_BY_HELM, POLICY, SHIELDED
from kubefort_coordinator.features.addons.records import ADDON_TABLE, AddonRecord, HelmRelease, ObjectRef
from kubefort_coordinator.features.addons.releases import Revision

_DESCRIPTION = "Installed by Kubefort"
_NO_RELEASE = "never"
"""The `first_deployed` of a release that is gone although its objects may remain. No other release matches it."""
_DEFAULT_CLASS = ("storageclass.kubernetes.io/is-default-class", "storageclass.beta.kubernetes.io/is-default-class")
NAMED_DOWNLOAD_S = 20.0
"""The add-ons by name are small, and a firewall that drops packets must not hold up `kfctl init`."""


class NotFetched(KubefortError):
    """An add-on's chart or manifest is not available, or helm is not."""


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
    """Raise Refused if a chart lacks helm, or a download is needed although the cluster accepts only signed bundles."""
    if addon.chart:
        binary(coordinator, cluster)
    name = addon.artifact_name
    is_stored = name in ("", content.record_of(coordinator, addon).chart[0])
    if cluster.trusted_keys and not is_stored and not _from_bundles(coordinator, cluster, "chart", name):
        raise Refused(
            f"cannot download the {addon.source}: trustedKeys is set, and no signed bundle has it",
            f"run `kfctl bundle create --config cluster.yaml --base DIR` with a copy of {_stored(cluster)}, then "
            "sign it and run `kfctl bundle add`; or download it yourself, and set `chart.path` or `manifests`",
        )


def _stored(cluster: Cluster) -> Path:
    return paths.COORDINATOR / "bundles" / cluster.kubernetes_version


def _from_bundles(coordinator: Coordinator, cluster: Cluster, kind: str, name: str) -> Path | None:
    bundles = coordinator.bundles
    for manifest in sorted(bundles.all(), key=lambda each: each.kubernetes_version != cluster.kubernetes_version):
        for line in (artifact for artifact in manifest.artifacts if (artifact.kind, artifact.name) == (kind, name)):
            with contextlib.suppress(Refused):
                bundles.require_signed(manifest.kubernetes_version, cluster.trusted_keys)
                return bundles.path(manifest.kubernetes_version, line)
    return None


async def archive(coordinator: Coordinator, addon: Addon) -> bytes:
    """Return an add-on's chart, or the manifest of one by name: the stored one, a bundle's, or else a download.

    Raises NotFetched.
    """
    cluster = coordinator.records.require_cluster().cluster
    record = content.record_of(coordinator, addon)
    try:
        require_installable(coordinator, cluster, addon)
    except Refused as error:
        raise NotFetched(error.message, error.hint) from error
    if addon.chart and addon.chart.path:
        return content.stored(coordinator, addon.chart.path)
    if record.chart[0] == addon.artifact_name:
        return content.stored(coordinator, record.chart[1])
    try:
        if bundled := _from_bundles(coordinator, cluster, "chart", addon.artifact_name):
            found = _read(bundled)
        else:
            seconds = NAMED_DOWNLOAD_S if isinstance(addon, NamedAddon) else None
            async with asyncio.timeout(seconds):
                found = await _download(coordinator, cluster, addon)
    except (HelmFailed, Unavailable, OSError) as error:
        raise NotFetched(
            f"no bundle has the {addon.source}, and the download failed: {describe(error)}",
            "check the name, the version and the setting `proxy`; in an air gap, run `kfctl bundle create --config "
            f"FILE --base DIR` with your cluster.yaml or the output of `kfctl config view`, and a copy of "
            f"{_stored(cluster)}, then `kfctl bundle add`; then apply the file again",
        ) from error
    if len(found) > addons.MAX_BYTES:
        raise NotFetched(f"the {addon.source} is larger than {addons.MAX_BYTES} bytes", "check its version")
    if addon.chart:
        return found
    if (sha256 := hashlib.sha256(found).hexdigest()) != addon.sha256:
        hint = "check `version` and `sha256`, and that no proxy changes the download"
        raise NotFetched(f"the {addon.source} has the SHA-256 {sha256}, expected {addon.sha256}", hint)
    from kubefort.config import addon_files, manifests  # the YAML parser takes no memory until it is needed

    return addon_files.pack(manifests.objects(found.decode(errors="replace"), addon.source))


async def _download(coordinator: Coordinator, cluster: Cluster, addon: Addon) -> bytes:
    """Return a chart or a manifest from upstream. Stop reading after MAX_BYTES."""
    proxy = proxy_variables(coordinator, cluster)
    found = b""
    if addon.chart:
        with helm.session(binary(coordinator, cluster), coordinator.directory) as session:
            return _read(await session.pull(addon.chart, proxy))
    import httpx  # after the Kubernetes client, which imports less of it

    assert isinstance(addon, NamedAddon)
    through = proxy_for(addon.url, proxy)
    plain = {"Accept-Encoding": "identity"}
    try:
        async with (
            httpx.AsyncClient(proxy=through, verify=tls.client_context(), trust_env=False) as web,
            web.stream("GET", addon.url, headers=plain, follow_redirects=True, timeout=NAMED_DOWNLOAD_S) as response,
        ):
            if not response.is_success:
                raise Unavailable(f"{addon.url}: HTTP {response.status_code}")
            async for chunk in response.aiter_raw():
                if len(found := found + chunk) > addons.MAX_BYTES:
                    break
    except httpx.HTTPError as error:
        raise Unavailable(f"{addon.url}: {describe(error)}") from error
    return found


def _read(path: Path) -> bytes:
    with path.open("rb") as stream:
        return stream.read(addons.MAX_BYTES + 1)


async def fetch(coordinator: Coordinator, addon: Addon) -> None:
    """Store what the add-on downloads, if anything, so that later changes need no network. Raises NotFetched."""
    if addon.artifact_name:
        stored = (addon.artifact_name, coordinator.pki.store_file(await archive(coordinator, addon)))
        ADDON_TABLE.put(coordinator.records, replace(content.record_of(coordinator, addon), chart=stored))


async def install(coordinator: Coordinator, addon: Addon) -> None:
    """Install or upgrade the release. Raises Refused if someone else installed it, and HelmFailed.

    If the release already has this content, helm does not run: it would run hooks, and may generate new passwords.
    """
    assert addon.chart is not None
    api = coordinator.kubernetes()
    records = coordinator.records
    chart = await archive(coordinator, addon)
    record = content.record_of(coordinator, addon)
    history = await own_history(api, record)
    is_unchanged = await is_current(coordinator, api, addon, history)
    if not is_unchanged:
        await _upgrade(coordinator, api, addon, await _observed(api, record, history), history, chart)
        history = await releases.history(api, record.namespace, record.name)
        record = content.record_of(coordinator, addon)
    record = await _observed(api, record, history)
    await _unshield_kept(api, record, history[-1])
    record = replace(record, release=record.release and replace(record.release, revision=history[-1].uid))
    ADDON_TABLE.put(records, record)
    if is_unchanged:
        await recreate(api, record, await inventory.missing(api, record))


async def own_history(api: KubernetesClient, record: AddonRecord) -> list[Revision]:
    """Return the revisions of an add-on's release. Raises Refused if someone else installed it, or is changing it."""
    history = await releases.history(api, record.namespace, record.name)
    if history and not await is_own(api, record, history[-1]):
        raise Refused(
            f"the Helm release {record.key} exists, and Kubefort did not install it",
            "remove the add-on from cluster.yaml, or uninstall the release with helm",
        )
    if history and history[-1].status.startswith("pending-") and record.release and record.release.revision:
        raise Refused(
            f"someone else is changing the Helm release {record.key}: its status is {history[-1].status}",
            f"wait until helm has ended; if it was killed, run `kubectl -n {record.namespace} delete secret "
            f"{history[-1].secret}`; then run `kfctl apply -f cluster.yaml`",
        )
    return history


async def is_current(
    coordinator: Coordinator, api: KubernetesClient, addon: Addon, history: Sequence[Revision]
) -> bool:
    """Return whether the latest revision is deployed, and was made from the add-on's chart and values."""
    if not history or history[-1].status != "deployed":
        return False
    return (await releases.content(api, history[-1])).info.description == _description(coordinator, addon)


def _description(coordinator: Coordinator, addon: Addon) -> str:
    inputs = document.encode((content.digest(addon), content.used_variables(coordinator, addon)))
    return f"{_DESCRIPTION} ({hashlib.sha256(inputs).hexdigest()[:16]})"


def is_upgrade(history: Sequence[Revision]) -> bool:
    """Return whether a release with these revisions is upgraded. Otherwise it is installed from the start."""
    was_deployed = any(each.status in ("deployed", "superseded") for each in history)
    return was_deployed and history[-1].status not in ("uninstalling", "uninstalled")


async def _upgrade(
    coordinator: Coordinator,
    api: KubernetesClient,
    addon: Addon,
    record: AddonRecord,
    history: list[Revision],
    chart: bytes,
) -> None:
    rendered: list[tuple[str, Object]] = []
    with contextlib.suppress(HelmFailed):  # the upgrade reports the error, unless the chart only needs the cluster
        rendered = await render(coordinator, api, addon, chart, await api.api_versions(), upgrade=is_upgrade(history))
    objects = [each for _, each in rendered if not content.hook_events(each)]
    if content.may_wait(coordinator, addon):
        await _require_no_other_default_class(api, objects)
    replaced = await replacements(coordinator, api, record, objects)
    # A pending revision makes helm refuse.
    unwanted = [each for each in history if each.status.startswith("pending-")] if is_upgrade(history) else history
    known = record.release.first_deployed if record.release and unwanted != history else ""
    record = replace(record, release=HelmRelease(known))
    ADDON_TABLE.put(coordinator.records, record)
    for revision in unwanted:  # the objects stay, and helm adopts them because they name this release
        await api.delete("Secret", revision.secret, revision.namespace)
    await _prepare(coordinator, api, record, [ref for _, ref in await _located(api, record, objects)])
    for ref, uid in replaced.items():
        await api.delete_exactly(ref.kind, ref.name, ref.namespace, ref.api_version, uid)
    unserved = await _unserved(api, [each for _, each in rendered])
    remaining = [each for each in history if each not in unwanted]
    for revision in (each for each in remaining if each.status == "deployed" or each is remaining[-1]):
        await _forget_removed_apis(api, revision, objects, unserved)
    server = api.server
    try:
        with _session(coordinator, api, addon.timeout_seconds) as session:
            session.load(chart, content.values(coordinator, addon))
            await coordinator.records.store.durable()
            await session.upgrade(
                record.name, record.namespace, addon.timeout_seconds, _description(coordinator, addon)
            )
    except HelmFailed as error:
        history = await releases.history(api, record.namespace, record.name)
        ADDON_TABLE.put(coordinator.records, await _observed(api, record, history))
        if api.server != server:
            raise Unavailable(f"the API server at {server} stopped responding while helm ran") from error
        if unserved and not history:  # Helm 4 does not wait for the CRDs that it has just created (helm#32671)
            raise NotServed(error.message) from error
        if unserved:
            kinds = ", ".join(f"{kind} of {version}" for version, kind in sorted(unserved))
            raise HelmFailed(
                error.message,
                f"the cluster does not serve {kinds}: choose a chart version or values that use another API version, "
                "or install its CRD with an earlier add-on; then run `kfctl apply -f cluster.yaml`",
            ) from error
        raise


async def _require_no_other_default_class(api: KubernetesClient, objects: Sequence[Object]) -> None:
    """Raise Refused if these objects would take new claims from the default StorageClass: the newest default wins."""

    def defaults(classes: Sequence[Object]) -> set[str]:
        marks = {class_["metadata"]["name"]: inventory.annotations_of(class_["metadata"]) for class_ in classes}
        return {name for name, found in marks.items() if any(found.get(key) == "true" for key in _DEFAULT_CLASS)}

    new = defaults([each for each in objects if each["kind"] == "StorageClass"])
    if new and (others := defaults(await api.list("StorageClass", "", "storage.k8s.io/v1")) - new):
        raise Refused(
            f"the StorageClass {min(others)} is already the default, and new claims would use {min(new)} instead",
            "give the add-on `values: {storageClass: {defaultClass: false}}`, or remove the annotation "
            f"{_DEFAULT_CLASS[0]} from {min(others)}; then run `kfctl apply -f cluster.yaml`",
        )


def _type(found: Object) -> tuple[str, str]:
    return found["apiVersion"], found["kind"]


async def _unserved(api: KubernetesClient, objects: Sequence[Object]) -> set[tuple[str, str]]:
    """Return the API versions and kinds of these objects that the API server does not have."""
    found = set()
    for each in set(map(_type, objects)):
        try:
            await api.is_namespaced(*each)
        except NotServed:
            found.add(each)
    return found


async def _forget_removed_apis(
    api: KubernetesClient, revision: Revision, wanted: Sequence[Object], needed: Collection[tuple[str, str]]
) -> None:
    """Take the APIs that are no longer served out of a revision, from which helm could not upgrade otherwise.

    An object gets the API version that it has in `wanted`. One that is not wanted is left to pruning. The APIs in
    `needed` stay, because the upgrade fails without them anyway.
    """
    manifest = (await releases.content(api, revision)).manifest
    documents = await _parse(manifest)
    removed = await _unserved(api, [each for _, each in documents]) - set(needed)
    versions = {(each["kind"], each["metadata"]["name"]): each["apiVersion"] for each in wanted}
    for text in {text for text, each in documents if _type(each) in removed}:
        kept = []
        for each in releases.objects(text):
            version = versions.get((each["kind"], each["metadata"]["name"]))
            if version := version if _type(each) in removed else each["apiVersion"]:
                kept.append(document.encode(each | {"apiVersion": version}).decode())
        manifest = manifest.replace(text, "---".join(f"\n# Changed by Kubefort\n{each}\n" for each in kept) or "\n")
    if removed:
        await releases.set_manifest(api, revision, manifest)


async def render(
    coordinator: Coordinator, api: KubernetesClient, addon: Addon, chart: bytes, apis: Sequence[str], *, upgrade: bool
) -> list[tuple[str, Object]]:
    """Return the chart's objects and hooks as `releases.documents` does. Changes nothing. Raises HelmFailed."""
    with helm.session(binary(coordinator, coordinator.records.require_cluster().cluster), coordinator.directory) as run:
        run.load(chart, content.values(coordinator, addon))
        return await _parse(await run.template(addon.name, addon.namespace, await api.version(), apis, upgrade=upgrade))


async def replacements(
    coordinator: Coordinator, api: KubernetesClient, record: AddonRecord, objects: Sequence[Object]
) -> dict[ObjectRef, str]:
    """Return the Jobs and Pods that must be deleted and created again, with their UIDs. See `inventory.must_replace`.

    Other kinds are left to helm: it patches them in a way that a dry run of an apply does not predict.
    """
    found = {}
    for each, ref in await _located(api, record, [each for each in objects if each["kind"] in inventory.TRANSIENT]):
        if await inventory.metadata(api, ref):
            wanted = inventory.with_annotations(each, ref, {})
            manager = inventory.field_manager(record.name)
            if uid := await inventory.must_replace(coordinator.records, api, ref, wanted, manager):
                found[ref] = uid
    return found


async def recreate(api: KubernetesClient, record: AddonRecord, missing: Collection[ObjectRef]) -> None:
    """Create these objects as the stored release has them, unless they exist by now. helm does not run."""
    history = await releases.history(api, record.namespace, record.name) if missing else []
    if not history or record.release is None or history[-1].uid != record.release.revision:
        return
    for text, ref in await _refs(api, record, (await releases.content(api, history[-1])).manifest):
        for each in releases.objects(text) if ref in missing else ():
            if (each["kind"], each["metadata"]["name"]) == (ref.kind, ref.name):
                wanted = inventory.with_annotations(each, ref, inventory.release_marks(record))
                wanted["metadata"]["labels"] = (wanted["metadata"].get("labels") or {}) | MANAGED_BY_HELM
                await api.create_if_missing(wanted)


async def _unshield_kept(api: KubernetesClient, record: AddonRecord, latest: Revision) -> None:
    """Remove SHIELDED from the objects that the chart itself keeps."""
    manifest = (await releases.content(api, latest)).manifest
    objects = [each for _, each in await _parse(manifest)] if POLICY in manifest else []
    kept = [each for each in objects if inventory.annotations_of(each["metadata"]).get(POLICY) == "keep"]
    for _, ref in await _located(api, record, kept):
        if SHIELDED in inventory.annotations_of(await inventory.metadata(api, ref)):
            await inventory.annotate(api, ref, {SHIELDED: None})


async def is_own(api: KubernetesClient, record: AddonRecord, latest: Revision) -> bool:
    """Return whether the release that ends with this revision is the add-on's."""
    info = (await releases.content(api, latest)).info
    # "" means that helm was interrupted. Had it succeeded, the revision would have the description.
    known = (info.first_deployed,) if latest.status == "deployed" else ("", info.first_deployed)
    is_recorded = record.release is not None and record.release.first_deployed in known
    return is_recorded or info.description.startswith(_DESCRIPTION)


async def _observed(api: KubernetesClient, record: AddonRecord, history: Sequence[Revision]) -> AddonRecord:
    """Return the record with the objects of the latest revision, whether or not it succeeded."""
    if not history:
        return replace(record, release=HelmRelease(_NO_RELEASE) if record.objects or record.stale else None)
    latest = await releases.content(api, history[-1])
    objects = [ref for _, ref in await _refs(api, record, latest.manifest)]
    release = replace(record.release or HelmRelease(), first_deployed=latest.info.first_deployed)
    return replace(inventory.with_objects(record, objects), release=release)


async def _parse(manifest: str) -> list[tuple[str, Object]]:
    found = []
    for each in releases.documents(manifest):
        await asyncio.sleep(0)  # a large chart takes seconds to parse
        found.append(each)
    return found


async def _located(
    api: KubernetesClient, record: AddonRecord, objects: Sequence[Object]
) -> list[tuple[Object, ObjectRef]]:
    """Return each object whose kind exists, with its reference."""
    found = []
    for each in objects:
        with contextlib.suppress(NotServed):
            namespace = await inventory.locate(api, each, record.namespace)
            found.append((each, inventory.ref_of(each, namespace)))
    return found


async def _refs(api: KubernetesClient, record: AddonRecord, manifest: str) -> list[tuple[str, ObjectRef]]:
    """Return the text and the reference of each object of a manifest whose kind exists."""
    return [(text, ref) for text, each in await _parse(manifest) for _, ref in await _located(api, record, [each])]


async def _prepare(
    coordinator: Coordinator, api: KubernetesClient, record: AddonRecord, refs: Sequence[ObjectRef]
) -> None:
    """Create the namespace, take over objects that move here, and keep helm from deleting any. Pruning does that."""
    rendered = {ref.identity: ref for ref in refs}
    namespace: Object = {"name": record.namespace}
    if ("", "Namespace", "", record.namespace) in rendered:
        namespace |= {"annotations": inventory.release_marks(record), "labels": MANAGED_BY_HELM}
    await api.create_if_missing({"apiVersion": "v1", "kind": "Namespace", "metadata": namespace})
    others = (each for each in ADDON_TABLE.all(coordinator.records) if each.key != record.key)
    moving = {ref.identity for each in others for ref in (*each.objects, *each.stale)}
    for ref in (ref for identity, ref in rendered.items() if identity in moving):
        if (live := await inventory.metadata(api, ref)) and inventory.is_ours(coordinator.records, live):
            await inventory.mark_release(api, ref, record)
    for ref in (*record.objects, *record.stale):
        if inventory.holds_data(ref) or ref.network or ref.identity not in rendered:
            live = await inventory.metadata(api, ref)
            if live and inventory.annotations_of(live).get(POLICY) != "keep":
                await inventory.annotate(api, ref, {POLICY: "keep", SHIELDED: "true"})


async def refreshed(api: KubernetesClient, record: AddonRecord) -> AddonRecord:
    """Return a record with the objects that its release has now, or without a release if that is someone else's."""
    history = await releases.history(api, record.namespace, record.name) if record.release else []
    if history and not await is_own(api, record, history[-1]):
        return replace(record, release=None)
    return await _observed(api, record, history) if history else record


async def delete_hooks(api: KubernetesClient, record: AddonRecord) -> list[str]:
    """Describe the hooks that `helm uninstall` would run, such as "pre-delete hook Job erase"."""
    history = await releases.history(api, record.namespace, record.name) if record.release else []
    hooks = (await releases.content(api, history[-1])).hooks or () if history else ()
    return [
        f"{event} hook {hook.kind} {hook.name}"
        for event in ("pre-delete", "post-delete")
        for hook in hooks
        if event in (hook.events or ())
    ]


async def uninstall(
    coordinator: Coordinator, record: AddonRecord, doomed: Collection[ObjectRef], *, hooks: bool
) -> None:
    """Uninstall the release, which deletes only `doomed`. Raises HelmFailed."""
    api = coordinator.kubernetes()
    history = await releases.history(api, record.namespace, record.name) if record.release else []
    if not history:
        return
    listed = await _refs(api, record, (await releases.content(api, history[-1])).manifest)
    kept = {text for text, ref in listed if ref not in doomed}
    manifest = "".join(dict.fromkeys(f"---\n{text}\n" for text, _ in listed if text not in kept))
    async with releases.uninstalling(api, history[-1], manifest):
        with _session(coordinator, api, 2 * record.timeout_seconds) as session:
            await coordinator.records.store.durable()
            await session.uninstall(record.name, record.namespace, record.timeout_seconds, hooks=hooks)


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
