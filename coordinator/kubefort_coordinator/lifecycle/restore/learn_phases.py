"""Phases in which a restored coordinator learns from diverged hosts what must not be reverted to its backup.

These are the keys, the versions of Kubernetes and etcd, the etcd memberships and the run modes. The phases run only
after an operator has seen who has access: the backup may trust a host that was revoked since.
"""

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import ClassVar

from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm.names import components_of
from kubefort.kubeadm.upgrades import sort_key
from kubefort.model.hosts.spec import STAGES, NodeSpec
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.settings.keys import SECRETS, SIGNING, STEPS, Key
from kubefort.model.text import printable
from kubefort.model.versions import parse
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import pod_index_of, run_modes
from kubefort_coordinator.core.engine import journal
from kubefort_coordinator.core.engine.phase import DONE, Done, Outcome, Phase, Wait
from kubefort_coordinator.core.state.records.changes import HostChanges
from kubefort_coordinator.core.state.records.documents import HostRecord, Rotation
from kubefort_coordinator.lifecycle.join.hosts import Preflight
from kubefort_coordinator.lifecycle.restore.held_keys import Files, complete_versions

ANSWER_S = 30.0
_STEPS_PER_VERSION = 3
"""A rotation takes a key from one version to the next in the steps accept, use and drop."""
_VRRP_KEY_BYTES = 32
_REVOKE_HINT = (
    "if one of these hosts was removed or is compromised, run `kfctl node revoke HOST`; then re-run the command"
)


@dataclass(frozen=True)
class LearnKeys(Phase):
    """Fetch the keys that were rotated after the backup. A rotation that was unfinished stays unfinished."""

    name: ClassVar[str] = "learn-keys"
    title: ClassVar[str] = "Fetch newer keys from the control-plane hosts"
    deadline: ClassVar[float] = 300.0

    async def run(self, coordinator: Coordinator) -> Outcome:
        if self.host and not coordinator.sessions.session(self.host).connections:
            return Wait(f"the agent on {self.host} to connect")
        newer_specs = _specs_ahead_of_backup(coordinator, coordinator.records.control_plane_hosts())
        rotated_keys = _rotated_keys(coordinator, newer_specs)
        spec_with_new_vip_keys = _spec_with_other_vip_keys(coordinator, newer_specs)
        if not rotated_keys and spec_with_new_vip_keys is None:
            return DONE

        secret_names = _secret_names(rotated_keys, spec_with_new_vip_keys)
        files: list[tuple[str, bytes]] = []
        for host_name in newer_specs:
            try:
                files += await coordinator.questions.keys.ask(host_name, secret_names, ANSWER_S)
            except TimeoutError:
                return Wait(f"the agent on {host_name} to send its keys")

        host_names = ", ".join(newer_specs)
        learned: list[str] = []
        try:
            with coordinator.publisher.transaction():
                if rotated_keys:
                    _learn_cluster_keys(coordinator, rotated_keys, newer_specs, files)
                    learned += rotated_keys
                if spec_with_new_vip_keys is not None:
                    _learn_vip_keys(coordinator, spec_with_new_vip_keys, files)
                    learned.append("VRRP")
        except InvalidInput as error:
            raise Refused(f"cannot learn the keys of {host_names}: {error.message}", _REVOKE_HINT) from error
        coordinator.events.record("", "KeysLearned", f"fetched newer keys from {host_names}: {', '.join(learned)}")
        if rotation := coordinator.records.require_cluster().rotation:
            return Done(
                f"the rotation of {', '.join(rotation.keys)} is unfinished: run its `kfctl certs` command again"
            )
        return DONE


def _rotated_keys(coordinator: Coordinator, newer_specs: Mapping[str, NodeSpec]) -> list[Key]:
    """Return the keys that a host has rotated further than the backup knows."""
    if not newer_specs:
        return []
    published = [coordinator.publisher.spec(host.name) for host in coordinator.records.control_plane_hosts()]
    return [
        key for key in SECRETS if _furthest_progress(newer_specs.values(), key) > _furthest_progress(published, key)
    ]


def _spec_with_other_vip_keys(coordinator: Coordinator, newer_specs: Mapping[str, NodeSpec]) -> NodeSpec | None:
    """Return the spec of the first host whose VRRP keys differ from those in the backup, or None."""
    keys_in_backup = coordinator.records.require_cluster().vip_keys
    for spec in newer_specs.values():
        if spec.vip_keys and spec.vip_keys != keys_in_backup:
            return spec
    return None


def _secret_names(rotated_keys: list[Key], vip_spec: NodeSpec | None) -> tuple[str, ...]:
    """Return the names of the secrets to ask the hosts for."""
    names: list[str] = []
    for key in rotated_keys:
        names += [name for name in SECRETS[key] if name != SIGNING]  # that file only repeats the active CA
    if vip_spec is not None:
        names += [vip_key.secret for vip_key in vip_spec.vip_keys]
    return tuple(names)


def _prevent_resuming(coordinator: Coordinator, kind: str) -> None:
    """Keep the stopped operations of a kind from being resumed. The hosts are further than their journals."""
    for record in coordinator.records.operations():
        if record.state.kind == kind and record.state.status in ("aborted", "failed", "paused") and not record.deferred:
            journal.update(coordinator.records, record, status="aborted", phases=(), hint="")


def _is_admitted_and_connected(coordinator: Coordinator, host: HostRecord) -> bool:
    return bool(host.key_hashes and not host.leaving and coordinator.sessions.session(host.name).connections)


def _specs_ahead_of_backup(coordinator: Coordinator, hosts: list[HostRecord]) -> dict[str, NodeSpec]:
    """Return host name → the spec that it runs, for the connected `hosts` that got a spec after the backup."""
    specs = {}
    for host in hosts:
        if not _is_admitted_and_connected(coordinator, host):
            continue
        spec = coordinator.terms.newer_spec(host.name)
        if spec is not None:
            specs[host.name] = spec
    return specs


def _rotation_progress(spec: NodeSpec, key: Key) -> int:
    """Return how far a host is in the rotations of a key, as a number that grows by one with each step.

    The number is 3 * version + steps, for the version from which the current rotation started, and the steps of that
    rotation that the host has taken. The spec lists the active version first:

        (1,)    3   no rotation
        (1, 2)  4   accept: version 2 is trusted
        (2, 1)  5   use: version 2 is active, and 1 is still trusted
        (2,)    6   drop: the rotation has finished
    """
    active, *also_trusted = spec.key_versions.get(key) or (1,)
    progress = _STEPS_PER_VERSION * active
    if not also_trusted:
        return progress
    if also_trusted[0] > active:
        return progress + 1  # accept: one step after the active version
    return progress - 1  # use: one step before the active version is the only one


def _furthest_progress(specs: Iterable[NodeSpec], key: Key) -> int:
    return max(_rotation_progress(spec, key) for spec in specs)


def _base_version(progress: int) -> int:
    """Return the version of a key from which its unfinished rotation started, or else its only version."""
    return progress // _STEPS_PER_VERSION


def _steps_taken(progress: int) -> int:
    """Return the number of steps taken in an unfinished rotation, which is an index of STEPS; 0 without a rotation."""
    return progress % _STEPS_PER_VERSION


def _learn_cluster_keys(
    coordinator: Coordinator, rotated_keys: list[Key], newer_specs: Mapping[str, NodeSpec], files: Files
) -> None:
    """Store the keys, and put the cluster at the step of the host that is furthest. Raises InvalidInput.

    `newer_specs` and `files` are from the control-plane hosts that are ahead of the backup. Everything is checked
    before the first key is stored.
    """
    running_specs = _running_specs(coordinator, newer_specs)
    control_plane_specs = [running_specs[host.name] for host in coordinator.records.control_plane_hosts()]
    # Only `rotated_keys` have new versions to store, but `_record_rotation` rewrites the state of every key.
    progress = {key: _furthest_progress(control_plane_specs, key) for key in SECRETS}
    for key in rotated_keys:
        _require_no_host_far_behind(coordinator, running_specs, key, progress[key])

    fetched = {key: complete_versions(key, list(newer_specs.values()), files) for key in rotated_keys}
    for key, versions in fetched.items():
        progress[key] = _cancel_rotation_if_key_is_lost(progress[key], fetched_versions=versions.keys())
        _require_key_versions(coordinator, key, progress[key], fetched_versions=versions.keys())

    for versions in fetched.values():
        for version, secrets in versions.items():
            for name, content in secrets.items():
                coordinator.pki.import_secret(name, content, version)
    _prevent_resuming(coordinator, "rotate")
    _record_rotation(coordinator, running_specs, progress)


def _running_specs(coordinator: Coordinator, newer_control_plane_specs: Mapping[str, NodeSpec]) -> dict[str, NodeSpec]:
    """Return host name → the spec that it runs: the published one, unless the host has reported a newer one."""
    records = coordinator.records
    specs = {host.name: coordinator.publisher.spec(host.name) for host in records.hosts()}
    workers = [host for host in records.hosts() if host.role != CONTROL_PLANE]
    specs.update(_specs_ahead_of_backup(coordinator, workers))
    specs.update(newer_control_plane_specs)
    return specs


def _cancel_rotation_if_key_is_lost(progress: int, fetched_versions: Collection[int]) -> int:
    """Return the progress from before the rotation if its new key is only trusted, and no host has sent that key.

    Only the lost coordinator had the new private key then, so nothing has used it. Otherwise return `progress`.
    """
    old_version = _base_version(progress)
    new_version = old_version + 1
    is_only_trusted = STEPS[_steps_taken(progress)] == "accept"
    if is_only_trusted and new_version not in fetched_versions:
        return progress - 1  # undo "accept", which is the first step
    return progress


def _require_no_host_far_behind(
    coordinator: Coordinator, running_specs: Mapping[str, NodeSpec], key: Key, furthest: int
) -> None:
    """Raise InvalidInput if a connected control-plane host is more than one step behind the `furthest` progress.

    No real rotation gets there: a step starts only when every control-plane host has completed the one before.
    """
    behind = []
    for host in coordinator.records.control_plane_hosts():
        if host.joined and _is_admitted_and_connected(coordinator, host):
            if _rotation_progress(running_specs[host.name], key) < furthest - 1:
                behind.append(host.name)
    if behind:
        raise InvalidInput(f"{', '.join(behind)} never received the newer {key} key")


def _require_key_versions(coordinator: Coordinator, key: Key, progress: int, fetched_versions: Collection[int]) -> None:
    """Raise InvalidInput unless each version that is in use at `progress` was fetched, or is in the backup."""
    versions_in_use = [_base_version(progress)]
    if _steps_taken(progress) > 0:
        versions_in_use.append(_base_version(progress) + 1)
    for version in versions_in_use:
        if version not in fetched_versions and not coordinator.pki.has_key(key, version):
            raise InvalidInput(f"neither a connected host nor the backup has version {version} of the {key} key")


def _record_rotation(
    coordinator: Coordinator, running_specs: Mapping[str, NodeSpec], progress: Mapping[Key, int]
) -> None:
    """Record the version of each key and any unfinished rotation, which will repeat the step that was in progress.

    That step is the furthest one that any control-plane host has taken. Only the one before it is known to be
    complete on all hosts.
    """
    rotating_keys = tuple(key for key in SECRETS if _steps_taken(progress[key]) > 0)
    steps_taken = max(_steps_taken(progress[key]) for key in SECRETS)
    current_step = STEPS[steps_taken]
    completed_step = STEPS[max(steps_taken - 1, 0)]
    for name, spec in running_specs.items():
        has_taken_current_step = any(_rotation_progress(spec, key) >= progress[key] for key in rotating_keys)
        coordinator.publisher.update_host(name, key_step=current_step if has_taken_current_step else completed_step)

    rotation = None
    if rotating_keys:
        rotation = Rotation(
            rotating_keys,
            begun=completed_step,
            done=completed_step,
            done_at=coordinator.clock(),
            finished=completed_step,
        )
    # Version 1 is the default, and is not recorded.
    key_versions = {key: _base_version(progress[key]) for key in progress if _base_version(progress[key]) > 1}
    coordinator.publisher.update_cluster(key_versions=key_versions, rotation=rotation)


def _learn_vip_keys(coordinator: Coordinator, spec: NodeSpec, files: Files) -> None:
    """Keep the hosts' VRRP keys: a host that reverted to an older one would hold the virtual IP next to the others."""
    contents = dict(files)
    for key in spec.vip_keys:
        has_valid_name = re.fullmatch(r"vip-key-[0-9]{1,3}", key.secret) is not None
        if not has_valid_name or len(contents.get(key.secret, b"")) != _VRRP_KEY_BYTES:
            raise InvalidInput(f"no connected host has the VRRP key {key.id}")
    for key in spec.vip_keys:
        coordinator.pki.import_secret(key.secret, contents[key.secret])
    coordinator.publisher.update_cluster(vip_keys=spec.vip_keys, vip_send_key=spec.vip_send_key, vip_auth=spec.vip_auth)


@dataclass(frozen=True)
class LearnHosts(Phase):
    """Record what `host` (default: each diverged host) runs. Raises Refused if the bundle for that is missing.

    A host that has only enrolled is left out, unless `is_node` says that it is a node of the cluster.
    """

    is_node: bool = False
    name: ClassVar[str] = "learn-hosts"
    deadline: ClassVar[float] = 300.0

    @property
    def title(self) -> str:
        return f"Record the versions, etcd membership and run modes of {self.host or 'the hosts'}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        records = coordinator.records
        if self.host and not coordinator.sessions.session(self.host).connections:
            return Wait(f"the agent on {self.host} to connect")
        hosts = [records.require_host(self.host)] if self.host else records.hosts()
        newer_specs = self._with_bundle(coordinator, _specs_ahead_of_backup(coordinator, hosts))
        changes_by_host = {
            name: _host_changes(coordinator, records.require_host(name), spec, is_node=self.is_node)
            for name, spec in newer_specs.items()
        }
        with coordinator.publisher.transaction():
            control_plane_was_upgraded = any(
                "version" in changes_by_host.get(host.name, {}) for host in records.control_plane_hosts()
            )
            if control_plane_was_upgraded:
                _learn_cluster_version(coordinator, newer_specs)
            for name, changes in changes_by_host.items():
                if changes.get("version") == records.require_cluster().cluster.kubernetes_version:
                    changes["version"] = ""  # the host follows the cluster's version
                coordinator.publisher.update_host(name, **changes)
                if "overrides" in changes:
                    # Hosts that join later get the same etcd.
                    overrides = {**records.require_cluster().overrides, "etcd": changes["overrides"]["etcd"]}
                    coordinator.publisher.update_cluster(overrides=overrides)
        return DONE

    def _with_bundle(self, coordinator: Coordinator, specs: Mapping[str, NodeSpec]) -> dict[str, NodeSpec]:
        """Return the specs for whose Kubernetes version there is a bundle.

        Raises Refused if there is none for a control-plane host, or for the one host of this phase. Any other
        worker stays diverged, so that it cannot hold up the confirmation.
        """
        bundle_versions = {bundle.kubernetes_version for bundle in coordinator.bundles.all()}
        usable_specs = {}
        for name, spec in specs.items():
            version = _kubernetes_version(spec)
            if version in bundle_versions:
                usable_specs[name] = spec
            elif self.host or coordinator.records.require_host(name).role == CONTROL_PLANE:
                raise Refused(
                    f"{name} runs Kubernetes {printable(version, 40)}, for which there is no bundle",
                    "run `kfctl bundle add DIR` with that bundle, then re-run the command",
                )
        return usable_specs


@dataclass(frozen=True)
class KeepRunningNode(Preflight):
    """Run preflight checks, unless the host joined after the backup: a new setup would stop its etcd member."""

    async def run(self, coordinator: Coordinator) -> Outcome:
        (name,) = self.hosts
        newer_spec = coordinator.terms.newer_spec(name)
        if newer_spec is None or coordinator.records.require_host(name).stage != "enrolled":
            return await super().run(coordinator)
        if await coordinator.kubernetes().get("Node", name) is None:  # it was removed, and joins like a new host
            coordinator.terms.force_sync(name)
            return Wait(f"{name} to report its preflight checks")
        _keep_pod_addresses(coordinator, name, newer_spec)
        return await LearnHosts(name, is_node=True).run(coordinator)


def _keep_pod_addresses(coordinator: Coordinator, name: str, running_spec: NodeSpec) -> None:
    """Give a running node the pod addresses that it uses. Raises Refused if another node has got them since."""
    records = coordinator.records
    pod_index = pod_index_of(records.require_cluster().cluster, running_spec.node.pod_cidrs)
    holder = next((host for host in records.hosts() if host.pod_index == pod_index and host.name != name), None)
    if holder is not None and holder.stage != "enrolled":
        raise Refused(
            f"{name} uses the same pod addresses as {holder.name}",
            f"if {holder.name} is gone, run `kfctl node remove {holder.name} --force --no-drain` "
            "and resume this operation; otherwise "
            f"run `kfctl node remove {name} --force --no-drain`, then `kfctl reset` on {name}, and join it again",
        )
    with coordinator.publisher.transaction():
        if holder is not None:  # it has not used the addresses yet, so the two hosts can swap
            coordinator.publisher.update_host(holder.name, pod_index=records.require_host(name).pod_index)
        if pod_index is not None:
            coordinator.publisher.update_host(name, pod_index=pod_index)


def _kubernetes_version(spec: NodeSpec) -> str:
    return spec.running.cluster.kubernetes_version


def _host_changes(coordinator: Coordinator, host: HostRecord, running_spec: NodeSpec, *, is_node: bool) -> HostChanges:
    """Return what to copy from the spec that a host runs into its record. See LearnHosts for `is_node`."""
    changes = HostChanges()
    published_spec = coordinator.publisher.spec(host.name)
    if host.stage == "absent" or (host.stage == "enrolled" and not is_node):
        return changes  # it is being removed, or has not joined

    version = _kubernetes_version(running_spec)
    if version != _kubernetes_version(published_spec):
        # The host was upgraded after the backup, so what the backup knows of an upgrade in progress is obsolete.
        changes.update({"version": version, "node_upgrade": None, "smoke_test": None, "attempt": None})

    recorded_modes = run_modes(coordinator.records.require_cluster().cluster, host)
    running_modes = {name: running_spec.cluster.component(name).run_mode for name in components_of(host.role)}
    if running_modes != recorded_modes:
        changed_modes = {name: mode for name, mode in running_modes.items() if mode != recorded_modes[name]}
        changes["run_modes"] = {**host.run_modes, **changed_modes}

    joined_after_backup = STAGES.index(running_spec.stage) > STAGES.index(host.stage)
    if joined_after_backup:
        changes["stage"] = running_spec.stage
    if host.role != CONTROL_PLANE:
        return changes

    # With the token of an earlier membership, the agent would set the member's data aside.
    if running_spec.etcd is not None and (host.etcd is not None or joined_after_backup):
        changes["etcd"] = running_spec.etcd
    etcd_override = _etcd_override(coordinator, host, running_spec)
    if etcd_override is not None:
        changes["overrides"] = {**host.overrides, "etcd": etcd_override}
    return changes


def _etcd_override(coordinator: Coordinator, host: HostRecord, running_spec: NodeSpec) -> str | None:
    """Return the Kubernetes version of a bundle with the etcd image that a host runs. Raises Refused if none has it.

    Return None if the host's record already gives it that image.
    """
    artifacts = running_spec.running.artifacts
    running_images = {artifact.ref for artifact in artifacts if artifact.name == "etcd" and artifact.ref}
    recorded_artifacts = coordinator.publisher.artifacts(_kubernetes_version(running_spec), host)
    if running_images.issubset(artifact.ref for artifact in recorded_artifacts):
        return None
    for bundle in coordinator.bundles.all():
        if running_images.issubset(artifact.ref for artifact in bundle.artifacts):
            return bundle.kubernetes_version
    raise Refused(
        f"{host.name} runs an etcd that was upgraded after the backup, and that no bundle has",
        "run `kfctl bundle add DIR` with the bundle that you upgraded etcd from, then re-run the command",
    )


def _learn_cluster_version(coordinator: Coordinator, newer_specs: Mapping[str, NodeSpec]) -> None:
    """Make the oldest version of the connected control-plane hosts the cluster's. Every host keeps its own version."""
    records = coordinator.records
    running_versions = []
    for host in records.control_plane_hosts():
        if host.name in newer_specs:
            running_versions.append(_kubernetes_version(newer_specs[host.name]))
        elif _is_synced(coordinator, host):
            running_versions.append(_kubernetes_version(coordinator.publisher.spec(host.name)))
    cluster_version = min(running_versions, key=lambda version: sort_key(parse(version)))

    for host in records.hosts():
        host_version = _kubernetes_version(coordinator.publisher.spec(host.name))
        # A host without a version of its own follows the cluster's.
        pinned_version = "" if host_version == cluster_version else host_version
        coordinator.publisher.update_host(host.name, version=pinned_version, node_upgrade=None)
    cluster = replace(records.require_cluster().cluster, kubernetes_version=cluster_version)
    coordinator.publisher.update_cluster(cluster=cluster, upgrade=None, health_baseline=None)
    _prevent_resuming(coordinator, "upgrade")


def _is_synced(coordinator: Coordinator, host: HostRecord) -> bool:
    return _is_admitted_and_connected(coordinator, host) and coordinator.terms.newer_spec(host.name) is None
