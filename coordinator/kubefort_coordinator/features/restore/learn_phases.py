"""Phases in which a restored coordinator learns from diverged hosts what must not be reverted to its backup.

These are the keys, the versions of Kubernetes and etcd, the etcd memberships and the run modes. The phases run only
after an operator has seen who has access: the backup may trust a host that was revoked since.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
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
from kubefort_coordinator.core.phases.hosts import Preflight
from kubefort_coordinator.core.state.records.changes import HostChanges
from kubefort_coordinator.core.state.records.documents import HostRecord, Rotation
from kubefort_coordinator.features.restore.held_keys import Files, complete_versions

ANSWER_S = 30.0
_DISTRUST = "if one of these hosts was removed or is compromised, run `kfctl node revoke HOST`; then re-run the command"


@dataclass(frozen=True)
class LearnKeys(Phase):
    """Fetch the keys that were rotated after the backup. A rotation that was unfinished stays unfinished."""

    name: ClassVar[str] = "learn-keys"
    title: ClassVar[str] = "Fetch newer keys from the control-plane hosts"
    deadline: ClassVar[float] = 300.0

    async def run(self, coordinator: Coordinator) -> Outcome:
        if self.host and not coordinator.sessions.session(self.host).connections:
            return Wait(f"the agent on {self.host} to connect")
        record = coordinator.records.require_cluster()
        planes = coordinator.records.control_plane_hosts()
        held = _newer_specs(coordinator, planes)
        known = [coordinator.publisher.spec(host.name) for host in planes]
        keys = [key for key in SECRETS if any(_progress(each, key) > _furthest(known, key) for each in held.values())]
        vip = next((each for each in held.values() if each.vip_keys not in ((), record.vip_keys)), None)
        if not keys and vip is None:
            return DONE
        names = [name for key in keys for name in SECRETS[key] if name != SIGNING]
        names += [key.secret for key in vip.vip_keys] if vip else []
        files: list[tuple[str, bytes]] = []
        for name in held:
            try:
                files += await coordinator.questions.keys.ask(name, tuple(names), ANSWER_S)
            except TimeoutError:
                return Wait(f"the agent on {name} to send its keys")
        try:
            with coordinator.publisher.transaction():
                if keys:
                    _learn_cluster_keys(coordinator, keys, held, files)
                if vip is not None:
                    _learn_vip_keys(coordinator, vip, files)
        except InvalidInput as error:
            raise Refused(f"cannot learn the keys of {', '.join(held)}: {error.message}", _DISTRUST) from error
        learned = ", ".join((*keys, *(("VRRP",) if vip else ())))
        coordinator.events.record("", "KeysLearned", f"fetched newer keys from {', '.join(held)}: {learned}")
        if rotation := coordinator.records.require_cluster().rotation:
            return Done(
                f"the rotation of {', '.join(rotation.keys)} is unfinished: run its `kfctl certs` command again"
            )
        return DONE


def _close(coordinator: Coordinator, kind: str) -> None:
    """Keep the stopped operations of a kind from being resumed. The hosts are further than their journals."""
    for record in coordinator.records.operations():
        if record.state.kind == kind and record.state.status in ("aborted", "failed", "paused") and not record.deferred:
            journal.update(coordinator.records, record, status="aborted", phases=(), hint="")


def _is_present(coordinator: Coordinator, host: HostRecord) -> bool:
    return bool(host.key_hashes and not host.leaving and coordinator.sessions.session(host.name).connections)


def _newer_specs(coordinator: Coordinator, hosts: list[HostRecord]) -> dict[str, NodeSpec]:
    found = {host.name: coordinator.terms.newer_spec(host.name) for host in hosts if _is_present(coordinator, host)}
    return {name: spec for name, spec in found.items() if spec is not None}


def _progress(spec: NodeSpec, key: Key) -> int:
    """Count the rotation steps that a host has taken: (1,) is 3, (1, 2) is 4, (2, 1) is 5 and (2,) is 6."""
    active, *other = spec.key_versions.get(key) or (1,)
    return 3 * active + (0 if not other else 1 if other[0] > active else -1)


def _furthest(specs: list[NodeSpec], key: Key) -> int:
    return max(_progress(spec, key) for spec in specs)


def _learn_cluster_keys(coordinator: Coordinator, keys: list[Key], held: Mapping[str, NodeSpec], files: Files) -> None:
    """Store the keys, and put the cluster at the step of the host that is furthest. Raises InvalidInput."""
    records = coordinator.records
    specs = {host.name: coordinator.publisher.spec(host.name) for host in records.hosts()}
    specs |= _newer_specs(coordinator, [host for host in records.hosts() if host.role != CONTROL_PLANE]) | {**held}
    planes = {host.name: specs[host.name] for host in records.control_plane_hosts()}
    present = [host.name for host in records.control_plane_hosts() if host.joined and _is_present(coordinator, host)]
    furthest = {key: _furthest(list(planes.values()), key) for key in SECRETS}
    for key in keys:
        # A step starts only when every control-plane host has completed the one before.
        if behind := [name for name in present if _progress(specs[name], key) < furthest[key] - 1]:
            raise InvalidInput(f"{', '.join(behind)} never received the newer {key} key")
    found = {key: complete_versions(key, list(held.values()), files) for key in keys}
    for key, versions in found.items():
        current, step = divmod(furthest[key], 3)
        if step == 1 and current + 1 not in versions:
            furthest[key] -= 1  # only the lost coordinator had the new private key, so nothing has used it
        needed = range(current, current + (2 if furthest[key] % 3 else 1))
        if missing := [each for each in needed if each not in versions and not coordinator.pki.has_key(key, each)]:
            raise InvalidInput(f"neither a connected host nor the backup has version {missing[0]} of the {key} key")
    for versions in found.values():
        for version, secrets in versions.items():
            for name, content in secrets.items():
                coordinator.pki.import_secret(name, content, version)

    _close(coordinator, "rotate")
    rotating = tuple(key for key in SECRETS if furthest[key] % 3)
    step = max(furthest[key] % 3 for key in SECRETS)
    done = STEPS[max(step - 1, 0)]  # the rotation repeats the step that was in progress
    for name, spec in specs.items():
        is_ahead = any(_progress(spec, key) >= furthest[key] for key in rotating)
        coordinator.publisher.update_host(name, key_step=STEPS[step] if is_ahead else done)
    coordinator.publisher.update_cluster(
        key_versions={key: each // 3 for key, each in furthest.items() if each // 3 > 1},
        rotation=Rotation(rotating, done, done, coordinator.clock(), done) if rotating else None,
    )


def _learn_vip_keys(coordinator: Coordinator, spec: NodeSpec, files: Files) -> None:
    """Keep the hosts' VRRP keys: a host that reverted to an older one would hold the virtual IP next to the others."""
    contents = dict(files)
    for key in spec.vip_keys:
        if not re.fullmatch(r"vip-key-[0-9]{1,3}", key.secret) or len(contents.get(key.secret, b"")) != 32:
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
        held = _newer_specs(coordinator, [records.require_host(self.host)] if self.host else records.hosts())
        versions = {each.kubernetes_version for each in coordinator.bundles.all()}
        for name in [name for name, spec in held.items() if _version(spec) not in versions]:
            if self.host or records.require_host(name).role == CONTROL_PLANE:
                raise Refused(
                    f"{name} runs Kubernetes {printable(_version(held[name]), 40)}, for which there is no bundle",
                    "run `kfctl bundle add DIR` with that bundle, then re-run the command",
                )
            del held[name]  # a worker stays diverged, and cannot hold up the confirmation
        changes = {
            name: _changes(coordinator, records.require_host(name), spec, self.is_node) for name, spec in held.items()
        }
        with coordinator.publisher.transaction():
            if any("version" in changes.get(host.name, {}) for host in records.control_plane_hosts()):
                _learn_cluster_version(coordinator, held)
            for name, each in changes.items():
                if each.get("version") == records.require_cluster().cluster.kubernetes_version:
                    each["version"] = ""
                coordinator.publisher.update_host(name, **each)
                if "overrides" in each:  # for hosts that join later
                    overrides = {**records.require_cluster().overrides, "etcd": each["overrides"]["etcd"]}
                    coordinator.publisher.update_cluster(overrides=overrides)
        return DONE


@dataclass(frozen=True)
class KeepRunningNode(Preflight):
    """Run preflight checks, unless the host joined after the backup: a new setup would stop its etcd member."""

    async def run(self, coordinator: Coordinator) -> Outcome:
        (name,), records = self.hosts, coordinator.records
        held = coordinator.terms.newer_spec(name)
        if held is None or records.require_host(name).stage != "enrolled":
            return await super().run(coordinator)
        if await coordinator.kubernetes().get("Node", name) is None:  # it was removed, and joins like a new host
            coordinator.terms.force_sync(name)
            return Wait(f"{name} to report its preflight checks")
        index = pod_index_of(records.require_cluster().cluster, held.node.pod_cidrs)
        other = next((host for host in records.hosts() if host.pod_index == index and host.name != name), None)
        if other is not None and other.stage != "enrolled":
            raise Refused(
                f"{name} uses the same pod addresses as {other.name}",
                f"if {other.name} is gone, run `kfctl node remove {other.name} --force --no-drain` "
                "and resume this operation; otherwise "
                f"run `kfctl node remove {name} --force --no-drain`, then `kfctl reset` on {name}, and join it again",
            )
        with coordinator.publisher.transaction():
            if other is not None:  # it has not used the addresses yet
                coordinator.publisher.update_host(other.name, pod_index=records.require_host(name).pod_index)
            if index is not None:
                coordinator.publisher.update_host(name, pod_index=index)
        return await LearnHosts(name, is_node=True).run(coordinator)


def _version(spec: NodeSpec) -> str:
    return spec.running.cluster.kubernetes_version


def _changes(coordinator: Coordinator, host: HostRecord, held: NodeSpec, is_node: bool) -> HostChanges:
    """Return what to copy from a host's spec into its record. A host's word changes only its own record."""
    changes = HostChanges()
    published = coordinator.publisher.spec(host.name)
    if host.stage == "absent" or (host.stage == "enrolled" and not is_node):
        return changes
    if (version := _version(held)) != _version(published):
        changes.update({"version": version, "node_upgrade": None, "smoke_test": None, "attempt": None})
    modes = run_modes(coordinator.records.require_cluster().cluster, host)
    own = {name: held.cluster.component(name).run_mode for name in components_of(host.role)}
    if own != modes:
        changes["run_modes"] = {**host.run_modes, **{name: own[name] for name in own if own[name] != modes[name]}}
    if is_further := STAGES.index(held.stage) > STAGES.index(host.stage):  # it finished joining after the backup
        changes["stage"] = held.stage
    if host.role != CONTROL_PLANE:
        return changes
    # With the token of an earlier membership, the agent would set the member's data aside.
    if held.etcd is not None and (host.etcd is not None or is_further):
        changes["etcd"] = held.etcd
    image = {artifact.ref for artifact in held.running.artifacts if artifact.name == "etcd" and artifact.ref}
    if not image <= {artifact.ref for artifact in coordinator.publisher.artifacts(version, host)}:
        sources = [
            each.kubernetes_version
            for each in coordinator.bundles.all()
            if image <= {one.ref for one in each.artifacts}
        ]
        if not sources:
            raise Refused(
                f"{host.name} runs an etcd that was upgraded after the backup, and that no bundle has",
                "run `kfctl bundle add DIR` with the bundle that you upgraded etcd from, then re-run the command",
            )
        changes["overrides"] = {**host.overrides, "etcd": sources[0]}
    return changes


def _learn_cluster_version(coordinator: Coordinator, held: Mapping[str, NodeSpec]) -> None:
    """Take the oldest version of the connected control-plane hosts. Every other host keeps its own version."""
    records = coordinator.records
    spec = coordinator.publisher.spec
    planes = [host.name for host in records.control_plane_hosts() if host.name in held or _is_synced(coordinator, host)]
    version = min((_version(held.get(name) or spec(name)) for name in planes), key=lambda each: sort_key(parse(each)))
    for host in records.hosts():
        own = _version(spec(host.name))
        coordinator.publisher.update_host(host.name, version="" if own == version else own, node_upgrade=None)
    cluster = replace(records.require_cluster().cluster, kubernetes_version=version)
    coordinator.publisher.update_cluster(cluster=cluster, upgrade=None, health_baseline=None)
    _close(coordinator, "upgrade")


def _is_synced(coordinator: Coordinator, host: HostRecord) -> bool:
    return _is_present(coordinator, host) and coordinator.terms.newer_spec(host.name) is None
