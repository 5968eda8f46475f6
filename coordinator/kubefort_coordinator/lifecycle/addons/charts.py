"""Install and uninstall an add-on's Helm release. Every step is safe to repeat after a crash."""

import asyncio
import contextlib
import datetime
import hashlib
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import httpx
from kubefort.config.charts import with_retries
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
lazy from kubefort.config import addon_files, manifests

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient, NotServed
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.lifecycle.addons import content, helm, inventory, releases
from kubefort_coordinator.lifecycle.addons.helm import Helm, HelmFailed
from kubefort_coordinator.lifecycle.addons.inventory import MANAGED_BY_HELM, POLICY, SHIELDED
from kubefort_coordinator.lifecycle.addons.records import (
    ADDON_TABLE,
    AddonRecord,
    HelmRelease,
    ObjectIdentity,
    ObjectRef,
)
from kubefort_coordinator.lifecycle.addons.releases import ManifestObject, Revision
from kubefort_coordinator.lifecycle.hosts.stored_files import proxy_variables

_DESCRIPTION = "Installed by Kubefort"
_NO_RELEASE = "never"
"""The `first_deployed` of a release that is gone although its objects may remain. No other release matches it."""
_DEFAULT_CLASS_ANNOTATIONS = (
    "storageclass.kubernetes.io/is-default-class",
    "storageclass.beta.kubernetes.io/is-default-class",
)
NAMED_DOWNLOAD_S = 20.0
"""The limit of one attempt. The add-ons by name are small, and a firewall may drop packets while `kfctl init` waits."""
_DOWNLOAD_FAILURES = (HelmFailed, Unavailable, OSError)  # TimeoutError is an OSError


_CERTIFICATE_MARGIN_S = 900
"""How much longer helm's client certificate is valid than helm may run."""


class _ApiType(NamedTuple):
    api_version: str
    kind: str


class _LocatedObject(NamedTuple):
    body: Object
    ref: ObjectRef


class _ManifestRef(NamedTuple):
    """The reference to an object of a Helm manifest, and the YAML document that contains the object."""

    text: str
    ref: ObjectRef


class NotFetched(KubefortError):
    """An add-on's chart or manifest is not available, or helm is not."""


def require_helm(coordinator: Coordinator, cluster: Cluster) -> Path:
    """Return the helm binary from the cluster's bundle, or else from another one. Raises Refused if there is none."""
    if path := _find_in_bundles(coordinator, cluster, "binary", HELM):
        path.chmod(0o700)
        return path
    raise Refused(
        f"cannot install or remove charts: the bundle for {cluster.kubernetes_version} has no helm binary",
        "to add helm and change no other file, run "
        f"`kfctl bundle create --base {_bundle_directory(cluster)} --output-dir DIR`, then `kfctl bundle add DIR`",
    )


def require_installable(coordinator: Coordinator, cluster: Cluster, addon: Addon) -> None:
    """Raise Refused if a chart lacks helm, or a download is needed although the cluster accepts only signed bundles."""
    if addon.chart:
        require_helm(coordinator, cluster)
    stored_name, _ = content.record_of(coordinator, addon).chart
    needs_artifact = bool(addon.artifact_name) and addon.artifact_name != stored_name
    if not cluster.trusted_keys or not needs_artifact:
        return
    if not _find_in_bundles(coordinator, cluster, "chart", addon.artifact_name):
        raise Refused(
            f"cannot download the {addon.source}: trustedKeys is set, and no signed bundle has it",
            "run `kfctl bundle create --config cluster.yaml --base DIR` with a copy of "
            f"{_bundle_directory(cluster)}, then "
            "sign it and run `kfctl bundle add`; or download it yourself, and set `chart.path` or `manifests`",
        )


def _bundle_directory(cluster: Cluster) -> Path:
    return paths.COORDINATOR / "bundles" / cluster.kubernetes_version


def _find_in_bundles(coordinator: Coordinator, cluster: Cluster, kind: str, name: str) -> Path | None:
    """Return the path of an artifact, or None if no trusted bundle has it. The cluster's bundle is preferred."""
    bundles = coordinator.bundles
    current_first = sorted(bundles.all(), key=lambda bundle: bundle.kubernetes_version != cluster.kubernetes_version)
    for bundle in current_first:
        for artifact in bundle.artifacts:
            if artifact.kind == kind and artifact.name == name:
                with contextlib.suppress(Refused):
                    bundles.require_signed(bundle.kubernetes_version, cluster.trusted_keys)
                    return bundles.path(bundle.kubernetes_version, artifact)
    return None


async def archive(coordinator: Coordinator, addon: Addon) -> bytes:
    """Return an add-on's chart archive, or the packed manifest of an add-on that is listed by name. Raises NotFetched.

    It comes from the coordinator's stored files, or else from a bundle, or else from a download.
    """
    cluster = coordinator.records.require_cluster().cluster
    stored_name, stored_file = content.record_of(coordinator, addon).chart
    try:
        require_installable(coordinator, cluster, addon)
    except Refused as error:
        raise NotFetched(error.message, error.hint) from error
    if addon.chart and addon.chart.path:
        return content.stored(coordinator, addon.chart.path)
    if stored_name == addon.artifact_name:
        return content.stored(coordinator, stored_file)

    artifact = await _read_from_bundle_or_download(coordinator, cluster, addon)
    if len(artifact) > addons.MAX_BYTES:
        raise NotFetched(f"the {addon.source} is larger than {addons.MAX_BYTES} bytes", "check its version")
    if addon.chart:
        return artifact
    return _verify_and_pack_manifest(addon, artifact)


async def _read_from_bundle_or_download(coordinator: Coordinator, cluster: Cluster, addon: Addon) -> bytes:
    timeout_s = NAMED_DOWNLOAD_S if isinstance(addon, NamedAddon) else None

    async def attempt() -> bytes:
        async with asyncio.timeout(timeout_s):
            return await _download(coordinator, cluster, addon)

    try:
        if bundled := _find_in_bundles(coordinator, cluster, "chart", addon.artifact_name):
            return _read_limited(bundled)
        return await with_retries(attempt, _DOWNLOAD_FAILURES)
    except _DOWNLOAD_FAILURES as error:
        raise NotFetched(
            f"no bundle has the {addon.source}, and the download failed: {describe(error)}",
            "check the name and the setting `proxy`; for another version or a mirror, run `kfctl config edit`, and set "
            "the add-on's `version`, or a `chart` or `manifests` of your own; "
            "in an air gap, run `kfctl bundle create --config "
            f"FILE --base DIR` with your cluster.yaml or the output of `kfctl config view`, and a copy of "
            f"{_bundle_directory(cluster)}, then `kfctl bundle add`; then apply the file again",
        ) from error


def _verify_and_pack_manifest(addon: Addon, manifest: bytes) -> bytes:
    """Return a downloaded manifest in the format in which it is stored. Raises NotFetched if its digest is wrong."""
    sha256 = hashlib.sha256(manifest).hexdigest()
    if sha256 != addon.sha256:
        hint = "check `version` and `sha256`, and that no proxy changes the download"
        raise NotFetched(f"the {addon.source} has the SHA-256 {sha256}, expected {addon.sha256}", hint)
    return addon_files.pack(manifests.objects(manifest.decode(errors="replace"), addon.source))


async def _download(coordinator: Coordinator, cluster: Cluster, addon: Addon) -> bytes:
    """Return a chart or a manifest from upstream. Stop reading after MAX_BYTES."""
    proxy = proxy_variables(coordinator, cluster)
    if addon.chart:
        with helm.session(require_helm(coordinator, cluster), coordinator.directory) as session:
            return _read_limited(await session.pull(addon.chart, proxy))
    assert isinstance(addon, NamedAddon)
    return await _download_manifest(addon.url, proxy_for(addon.url, proxy))


async def _download_manifest(url: str, proxy_url: str | None) -> bytes:
    if proxy_url and proxy_url.startswith("socks"):  # the package lacks httpx's library for SOCKS
        raise Unavailable(f"{url}: found a SOCKS proxy, expected an HTTP proxy")
    headers = {"Accept-Encoding": "identity"}
    body = b""
    try:
        async with (
            httpx.AsyncClient(proxy=proxy_url, verify=tls.client_context(), trust_env=False) as client,
            client.stream("GET", url, headers=headers, follow_redirects=True, timeout=NAMED_DOWNLOAD_S) as response,
        ):
            if not response.is_success:
                raise Unavailable(f"{url}: HTTP {response.status_code}")
            async for chunk in response.aiter_raw():
                body += chunk
                if len(body) > addons.MAX_BYTES:
                    break  # `archive` refuses a body of this size
    except httpx.HTTPError as error:
        raise Unavailable(f"{url}: {describe(error)}") from error
    return body


def _read_limited(path: Path) -> bytes:
    """Read a file, up to one byte more than MAX_BYTES, so that the caller notices if it is too large."""
    with path.open("rb") as stream:
        return stream.read(addons.MAX_BYTES + 1)


async def fetch(coordinator: Coordinator, addon: Addon) -> None:
    """Store what the add-on downloads, if anything, so that later changes need no network. Raises NotFetched."""
    if not addon.artifact_name:
        return
    stored_file = coordinator.pki.store_file(await archive(coordinator, addon))
    record = content.record_of(coordinator, addon)
    ADDON_TABLE.put(coordinator.records, replace(record, chart=(addon.artifact_name, stored_file)))


async def install(coordinator: Coordinator, addon: Addon) -> None:
    """Install or upgrade the release. Raises Refused if someone else installed it, and HelmFailed.

    If the release already has this content, helm does not run: it would run hooks, and may generate new passwords.
    """
    assert addon.chart is not None
    api = coordinator.kubernetes()
    chart = await archive(coordinator, addon)
    record = content.record_of(coordinator, addon)
    history = await require_own_history(api, record)
    is_unchanged = await is_current(coordinator, api, addon, history)
    if not is_unchanged:
        record = await _with_release_objects(api, record, history)
        await _upgrade(coordinator, api, addon, record=record, history=history, chart=chart)
        # The upgrade has added a revision and stored a new record, so read both again.
        history = await releases.history(api, record.namespace, record.name)
        record = content.record_of(coordinator, addon)

    record = await _with_release_objects(api, record, history)
    latest = history[-1]
    await _unshield_kept(api, record, latest)
    if record.release is not None:
        record = replace(record, release=replace(record.release, revision=latest.uid))
    ADDON_TABLE.put(coordinator.records, record)
    if is_unchanged:
        # helm has not run, so create the objects that were deleted since.
        await recreate(api, record, await inventory.missing(api, record))


async def require_own_history(api: KubernetesClient, record: AddonRecord) -> list[Revision]:
    """Return the revisions of an add-on's release. Raises Refused if someone else installed it, or is changing it."""
    history = await releases.history(api, record.namespace, record.name)
    if not history:
        return history
    latest = history[-1]
    if not await is_own(api, record, latest):
        raise Refused(
            f"the Helm release {record.key} exists, and Kubefort did not install it",
            "remove the add-on from cluster.yaml, or uninstall the release with helm",
        )
    # Kubefort clears the recorded revision before it runs helm, and sets it again when helm has succeeded.
    our_last_run_succeeded = record.release is not None and bool(record.release.revision)
    if _is_pending(latest) and our_last_run_succeeded:
        raise Refused(
            f"someone else is changing the Helm release {record.key}: its status is {latest.status}",
            f"wait until helm has ended; if it was killed, run `kubectl -n {record.namespace} delete secret "
            f"{latest.secret}`; then run `kfctl apply -f cluster.yaml`",
        )
    return history


def _is_pending(revision: Revision) -> bool:
    return revision.status.startswith("pending-")


async def is_current(
    coordinator: Coordinator, api: KubernetesClient, addon: Addon, history: Sequence[Revision]
) -> bool:
    """Return whether the latest revision is deployed, and was made from the add-on's chart and values."""
    if not history or history[-1].status != "deployed":
        return False
    latest = await releases.content(api, history[-1])
    return latest.info.description == _release_description(coordinator, addon)


def _release_description(coordinator: Coordinator, addon: Addon) -> str:
    """Return the description that Helm stores with a revision. It has a digest of the chart's settings and values."""
    inputs = document.encode((content.digest(addon), content.used_variables(coordinator, addon)))
    return f"{_DESCRIPTION} ({hashlib.sha256(inputs).hexdigest()[:16]})"


def is_upgrade(history: Sequence[Revision]) -> bool:
    """Return whether a release with these revisions is upgraded. Otherwise it is installed from the start."""
    was_deployed = any(revision.status in ("deployed", "superseded") for revision in history)
    return was_deployed and history[-1].status not in ("uninstalling", "uninstalled")


async def _upgrade(
    coordinator: Coordinator,
    api: KubernetesClient,
    addon: Addon,
    *,
    record: AddonRecord,
    history: list[Revision],
    chart: bytes,
) -> None:
    """Remove whatever would make helm fail or delete too much, and then run `helm upgrade --install`."""
    rendered: list[ManifestObject] = []
    # If rendering fails, the upgrade reports the same error, unless the chart only needs access to the cluster.
    with contextlib.suppress(HelmFailed):
        rendered = await render(coordinator, api, addon, chart, await api.api_versions(), upgrade=is_upgrade(history))
    objects_and_hooks = [item.body for item in rendered]
    objects = [object_ for object_ in objects_and_hooks if not content.hook_events(object_)]
    if content.download_is_optional(coordinator, addon):
        await _require_no_other_default_class(api, objects)
    uids_to_replace = await replacements(coordinator, api, record, objects)

    kept_revisions = _revisions_to_keep(history)
    record = _with_upgrade_started(record, continues_release=bool(kept_revisions))
    ADDON_TABLE.put(coordinator.records, record)
    # The objects of a deleted revision stay, and helm adopts them because they name this release.
    for revision in history:
        if revision not in kept_revisions:
            await api.delete("Secret", revision.secret, revision.namespace)

    refs = [located.ref for located in await _locate(api, record, objects)]
    await _prepare_objects(coordinator, api, record, refs)
    for ref, uid in uids_to_replace.items():
        await api.delete_exactly(ref.kind, ref.name, ref.namespace, ref.api_version, uid)

    unserved = await _unserved_types(api, objects_and_hooks)
    for revision in kept_revisions:
        # helm upgrades from the deployed revision, or else from the latest one.
        if revision.status == "deployed" or revision is kept_revisions[-1]:
            await _forget_removed_apis(api, revision, objects, unserved)
    await _run_helm_upgrade(coordinator, api, addon, record=record, chart=chart, unserved=unserved)


def _revisions_to_keep(history: Sequence[Revision]) -> list[Revision]:
    """Return the revisions from which helm upgrades: none if it must install the release from the start."""
    if not is_upgrade(history):
        return []
    # helm refuses to upgrade a release that has a pending revision.
    return [revision for revision in history if not _is_pending(revision)]


def _with_upgrade_started(record: AddonRecord, *, continues_release: bool) -> AddonRecord:
    """Return the record without its successful revision, and without `first_deployed` if a new release begins."""
    if record.release is not None and continues_release:
        return replace(record, release=HelmRelease(first_deployed=record.release.first_deployed))
    return replace(record, release=HelmRelease())


async def _run_helm_upgrade(
    coordinator: Coordinator,
    api: KubernetesClient,
    addon: Addon,
    *,
    record: AddonRecord,
    chart: bytes,
    unserved: Collection[_ApiType],
) -> None:
    """Run helm. If it fails, record the objects that it may have created, and raise an error that names the cause.

    `unserved` has the types that the chart uses and the API server does not know.
    """
    server = api.server
    try:
        with _admin_session(coordinator, api, addon.timeout_seconds) as session:
            session.load(chart, content.values(coordinator, addon))
            await coordinator.records.store.durable()
            description = _release_description(coordinator, addon)
            await session.upgrade(record.name, record.namespace, addon.timeout_seconds, description)
    except HelmFailed as error:
        history = await releases.history(api, record.namespace, record.name)
        ADDON_TABLE.put(coordinator.records, await _with_release_objects(api, record, history))
        has_failed_over = api.server != server
        if has_failed_over:
            raise Unavailable(f"the API server at {server} stopped responding while helm ran") from error
        is_first_installation = not history
        if unserved and is_first_installation:
            # Helm 4 does not wait for the CRDs that it has just created (helm#32671). NotServed is retried.
            raise NotServed(error.message) from error
        if unserved:
            kinds = ", ".join(f"{kind} of {api_version}" for api_version, kind in sorted(unserved))
            raise HelmFailed(
                error.message,
                f"the cluster does not serve {kinds}: choose a chart version or values that use another API version, "
                "or install its CRD with an earlier add-on; then run `kfctl apply -f cluster.yaml`",
            ) from error
        raise


async def _require_no_other_default_class(api: KubernetesClient, objects: Sequence[Object]) -> None:
    """Raise Refused if these objects would take new claims from the default StorageClass: the newest default wins."""
    new_defaults = _default_class_names([object_ for object_ in objects if object_["kind"] == "StorageClass"])
    if not new_defaults:
        return
    existing_classes = await api.list("StorageClass", "", "storage.k8s.io/v1")
    other_defaults = _default_class_names(existing_classes) - new_defaults
    if other_defaults:
        old_default = min(other_defaults)
        new_default = min(new_defaults)
        raise Refused(
            f"the StorageClass {old_default} is already the default, and new claims would use {new_default} instead",
            "give the add-on `values: {storageClass: {defaultClass: false}}`, or remove the annotation "
            f"{_DEFAULT_CLASS_ANNOTATIONS[0]} from {old_default}; then run `kfctl apply -f cluster.yaml`",
        )


def _default_class_names(storage_classes: Sequence[Object]) -> set[str]:
    names: set[str] = set()
    for storage_class in storage_classes:
        annotations = inventory.annotations_of(storage_class["metadata"])
        if any(annotations.get(key) == "true" for key in _DEFAULT_CLASS_ANNOTATIONS):
            names.add(storage_class["metadata"]["name"])
    return names


def _api_type(object_: Object) -> _ApiType:
    return _ApiType(object_["apiVersion"], object_["kind"])


def _kind_and_name(object_: Object) -> tuple[str, str]:
    return object_["kind"], object_["metadata"]["name"]


async def _unserved_types(api: KubernetesClient, objects: Sequence[Object]) -> set[_ApiType]:
    """Return the API versions and kinds of these objects that the API server does not have."""
    unserved: set[_ApiType] = set()
    for api_type in {_api_type(object_) for object_ in objects}:
        try:
            # Only the lookup of the kind matters, not the answer.
            await api.is_namespaced(api_type.api_version, api_type.kind)
        except NotServed:
            unserved.add(api_type)
    return unserved


async def _forget_removed_apis(
    api: KubernetesClient, revision: Revision, wanted: Sequence[Object], still_needed: Collection[_ApiType]
) -> None:
    """Take the APIs that are no longer served out of a revision, from which helm could not upgrade otherwise.

    `wanted` has the objects of the new chart. The APIs in `still_needed` stay, because the new chart uses them too,
    so that the upgrade fails anyway.
    """
    manifest = (await releases.content(api, revision)).manifest
    items = await _parse(manifest)
    unserved = await _unserved_types(api, [item.body for item in items])
    removed_types = unserved - set(still_needed)
    if not removed_types:
        return
    outdated_texts = {item.text for item in items if _api_type(item.body) in removed_types}
    for text in outdated_texts:
        manifest = manifest.replace(text, _rewrite_removed_apis(text, removed_types, wanted))
    await releases.set_manifest(api, revision, manifest)


def _rewrite_removed_apis(text: str, removed_types: Collection[_ApiType], wanted: Sequence[Object]) -> str:
    """Return a YAML document in which each object of a removed type has the API version that it has in `wanted`.

    If it is not in `wanted`, it is left out, and pruning deals with it.
    """
    wanted_versions = {_kind_and_name(object_): object_["apiVersion"] for object_ in wanted}
    new_documents: list[str] = []
    for object_ in releases.objects(text):
        api_version = object_["apiVersion"]
        if _api_type(object_) in removed_types:
            api_version = wanted_versions.get(_kind_and_name(object_))
        if api_version:
            encoded = document.encode(object_ | {"apiVersion": api_version}).decode()
            new_documents.append(f"\n# Changed by Kubefort\n{encoded}\n")
    if not new_documents:
        return "\n"
    return "---".join(new_documents)


async def render(
    coordinator: Coordinator, api: KubernetesClient, addon: Addon, chart: bytes, apis: Sequence[str], *, upgrade: bool
) -> list[ManifestObject]:
    """Return the chart's objects and hooks as `releases.documents` does. Changes nothing. Raises HelmFailed."""
    cluster = coordinator.records.require_cluster().cluster
    with helm.session(require_helm(coordinator, cluster), coordinator.directory) as session:
        session.load(chart, content.values(coordinator, addon))
        kubernetes_version = await api.version()
        manifest = await session.template(addon.name, addon.namespace, kubernetes_version, apis, upgrade=upgrade)
        return await _parse(manifest)


async def replacements(
    coordinator: Coordinator, api: KubernetesClient, record: AddonRecord, objects: Sequence[Object]
) -> dict[ObjectRef, str]:
    """Return the Jobs and Pods that must be deleted and created again, with their UIDs. See `inventory.uid_to_replace`.

    Other kinds are left to helm: it patches them in a way that a dry run of an apply does not predict.
    """
    jobs_and_pods = [object_ for object_ in objects if object_["kind"] in inventory.TRANSIENT]
    manager = inventory.field_manager(record.name)
    uids: dict[ObjectRef, str] = {}
    for object_, ref in await _locate(api, record, jobs_and_pods):
        if not await inventory.metadata(api, ref):
            continue
        wanted = inventory.with_annotations(object_, ref, {})
        if uid := await inventory.uid_to_replace(coordinator.records, api, ref, wanted, manager):
            uids[ref] = uid
    return uids


async def recreate(api: KubernetesClient, record: AddonRecord, missing: Collection[ObjectRef]) -> None:
    """Create these objects as the stored release has them, unless they exist by now. helm does not run."""
    if not missing:
        return
    history = await releases.history(api, record.namespace, record.name)
    if not history or record.release is None:
        return
    if history[-1].uid != record.release.revision:
        return  # the release was changed outside Kubefort
    latest = await releases.content(api, history[-1])
    for text, ref in await _manifest_refs(api, record, latest.manifest):
        if ref not in missing:
            continue
        for object_ in releases.objects(text):
            if _kind_and_name(object_) == (ref.kind, ref.name):
                wanted = inventory.with_annotations(object_, ref, inventory.release_annotations(record))
                labels = wanted["metadata"].get("labels") or {}
                wanted["metadata"]["labels"] = labels | MANAGED_BY_HELM
                await api.create_if_missing(wanted)


async def _unshield_kept(api: KubernetesClient, record: AddonRecord, latest: Revision) -> None:
    """Remove the annotation SHIELDED from the objects that the chart itself keeps, so that pruning keeps them too."""
    manifest = (await releases.content(api, latest)).manifest
    if POLICY not in manifest:
        return
    objects = [item.body for item in await _parse(manifest)]
    kept = [object_ for object_ in objects if inventory.annotations_of(object_["metadata"]).get(POLICY) == "keep"]
    for _, ref in await _locate(api, record, kept):
        live = await inventory.metadata(api, ref)
        if SHIELDED in inventory.annotations_of(live):
            await inventory.annotate(api, ref, {SHIELDED: None})


async def is_own(api: KubernetesClient, record: AddonRecord, latest: Revision) -> bool:
    """Return whether the release that ends with this revision is the add-on's."""
    info = (await releases.content(api, latest)).info
    if info.description.startswith(_DESCRIPTION):
        return True
    if record.release is None:
        return False
    if record.release.first_deployed == info.first_deployed:
        return True
    # The record lacks `first_deployed` if our installation was interrupted. A deployed revision is not from that
    # installation: had helm succeeded, the revision would have our description.
    was_interrupted = not record.release.first_deployed
    return was_interrupted and latest.status != "deployed"


async def _with_release_objects(api: KubernetesClient, record: AddonRecord, history: Sequence[Revision]) -> AddonRecord:
    """Return the record with the objects of the latest revision, whether or not it succeeded."""
    if not history:
        if record.objects or record.stale:
            return replace(record, release=HelmRelease(first_deployed=_NO_RELEASE))
        return replace(record, release=None)
    latest = await releases.content(api, history[-1])
    refs = [item.ref for item in await _manifest_refs(api, record, latest.manifest)]
    release = replace(record.release or HelmRelease(), first_deployed=latest.info.first_deployed)
    return replace(inventory.with_objects(record, refs), release=release)


async def _parse(manifest: str) -> list[ManifestObject]:
    """Return the objects of a manifest. Other tasks run meanwhile, because a large chart takes seconds to parse."""
    items: list[ManifestObject] = []
    for item in releases.documents(manifest):
        await asyncio.sleep(0)
        items.append(item)
    return items


async def _locate(api: KubernetesClient, record: AddonRecord, objects: Sequence[Object]) -> list[_LocatedObject]:
    """Return each object whose kind exists, with its reference."""
    located: list[_LocatedObject] = []
    for object_ in objects:
        with contextlib.suppress(NotServed):
            namespace = await inventory.namespace_of(api, object_, record.namespace)
            located.append(_LocatedObject(object_, inventory.ref_of(object_, namespace)))
    return located


async def _manifest_refs(api: KubernetesClient, record: AddonRecord, manifest: str) -> list[_ManifestRef]:
    """Return the text and the reference of each object of a manifest whose kind exists."""
    refs: list[_ManifestRef] = []
    for item in await _parse(manifest):
        for located in await _locate(api, record, [item.body]):
            refs.append(_ManifestRef(item.text, located.ref))
    return refs


async def _prepare_objects(
    coordinator: Coordinator, api: KubernetesClient, record: AddonRecord, refs: Sequence[ObjectRef]
) -> None:
    """Prepare the cluster for an upgrade to a chart that has the objects `refs`."""
    new_objects = {ref.identity: ref for ref in refs}
    await _create_namespace(api, record, new_objects)
    await _take_over_from_other_addons(coordinator, api, record, new_objects.values())
    await _shield_from_helm(api, record, new_objects)


async def _create_namespace(
    api: KubernetesClient, record: AddonRecord, new_objects: Collection[ObjectIdentity]
) -> None:
    """Create the release's namespace. If the chart contains it too, mark it so that helm adopts it."""
    metadata: Object = {"name": record.namespace}
    if ObjectRef("v1", "Namespace", record.namespace).identity in new_objects:
        metadata["annotations"] = inventory.release_annotations(record)
        metadata["labels"] = MANAGED_BY_HELM
    await api.create_if_missing({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata})


async def _take_over_from_other_addons(
    coordinator: Coordinator, api: KubernetesClient, record: AddonRecord, refs: Collection[ObjectRef]
) -> None:
    """Make those of `refs` that another add-on created part of this release, so that helm adopts them."""
    in_other_addons: set[ObjectIdentity] = set()
    for other_record in ADDON_TABLE.all(coordinator.records):
        if other_record.key != record.key:
            in_other_addons.update(ref.identity for ref in (*other_record.objects, *other_record.stale))
    for ref in refs:
        if ref.identity in in_other_addons:
            live = await inventory.metadata(api, ref)
            if live and inventory.is_ours(coordinator.records, live):
                await inventory.mark_release(api, ref, record)


async def _shield_from_helm(
    api: KubernetesClient, record: AddonRecord, new_objects: Collection[ObjectIdentity]
) -> None:
    """Keep helm from deleting data, the pod network, and objects that the new chart lacks. Pruning decides on those."""
    for ref in (*record.objects, *record.stale):
        if inventory.holds_data(ref) or ref.network or ref.identity not in new_objects:
            live = await inventory.metadata(api, ref)
            if live and inventory.annotations_of(live).get(POLICY) != "keep":
                await inventory.annotate(api, ref, {POLICY: "keep", SHIELDED: "true"})


async def _recorded_history(api: KubernetesClient, record: AddonRecord) -> list[Revision]:
    """Return the revisions of the add-on's release, or none if its record has no release."""
    if record.release is None:
        return []
    return await releases.history(api, record.namespace, record.name)


async def refreshed(api: KubernetesClient, record: AddonRecord) -> AddonRecord:
    """Return a record with the objects that its release has now, or without a release if that is someone else's."""
    history = await _recorded_history(api, record)
    if not history:
        return record
    if not await is_own(api, record, history[-1]):
        return replace(record, release=None)
    return await _with_release_objects(api, record, history)


async def delete_hooks(api: KubernetesClient, record: AddonRecord) -> list[str]:
    """Describe the hooks that `helm uninstall` would run, such as "pre-delete hook Job erase"."""
    history = await _recorded_history(api, record)
    if not history:
        return []
    latest = await releases.content(api, history[-1])
    descriptions: list[str] = []
    for event in ("pre-delete", "post-delete"):
        for hook in latest.hooks or ():
            if hook.events and event in hook.events:
                descriptions.append(f"{event} hook {hook.kind} {hook.name}")
    return descriptions


async def uninstall(
    coordinator: Coordinator, record: AddonRecord, to_delete: Collection[ObjectRef], *, hooks: bool
) -> None:
    """Uninstall the release, and let helm delete only the objects in `to_delete`. Raises HelmFailed."""
    api = coordinator.kubernetes()
    history = await _recorded_history(api, record)
    if not history:
        return
    latest = await releases.content(api, history[-1])
    items = await _manifest_refs(api, record, latest.manifest)
    # One document can contain several objects. helm gets it only if all of them are to be deleted.
    kept_texts = {item.text for item in items if item.ref not in to_delete}
    unique_texts = dict.fromkeys(item.text for item in items)
    manifest = "".join(f"---\n{text}\n" for text in unique_texts if text not in kept_texts)
    async with releases.uninstalling(api, history[-1], manifest):
        with _admin_session(coordinator, api, 2 * record.timeout_seconds) as session:
            await coordinator.records.store.durable()
            await session.uninstall(record.name, record.namespace, record.timeout_seconds, hooks=hooks)


@contextlib.contextmanager
def _admin_session(coordinator: Coordinator, api: KubernetesClient, seconds: float) -> Iterator[Helm]:
    """Yield helm with a certificate that expires soon after `seconds`, for the server that `api` last reached."""
    lifetime = datetime.timedelta(seconds=seconds + _CERTIFICATE_MARGIN_S)
    ca, certificate, key = coordinator.credentials.temporary_admin(lifetime)
    cluster = coordinator.records.require_cluster().cluster
    with helm.session(require_helm(coordinator, cluster), coordinator.directory) as session:
        session.connect(api.server, ca, certificate, key)
        yield session
