"""The coordinator's parts, put together once and passed around."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from datetime import datetime, timezone
from pathlib import Path

import msgspec
from kubefort.errors import KubefortError, Refused
from kubefort.kubeadm.addresses import host_port
from kubefort.kubeadm.certificates import Authority as AuthorityName
from kubefort.kubeadm.certificates import Certificate
from kubefort.model.cluster import CONTROL_PLANE, StoreKind
from kubefort.model.health import HostHealth
from kubefort.model.spec import Artifact, NodeSpec, Stage, Upgrade
from kubefort.model.status import Check, Event
from kubefort.pki import identity
from kubefort.pki.ca import Authority, request_for
from kubefort.system import log
from kubefort.system.paths import ENROLMENT_PORT, FLEET_PORT, RECORD

from kubefort_coordinator.agents.log_relay import Logs
from kubefort_coordinator.agents.remote_checks import Checkups
from kubefort_coordinator.agents.sessions import Observer
from kubefort_coordinator.agents.traffic_pause import Holds
from kubefort_coordinator.artifacts.bundles import Bundles
from kubefort_coordinator.artifacts.packages import Packages
from kubefort_coordinator.clients.etcd.client import EtcdClient
from kubefort_coordinator.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.desired import key_versions, version_overrides
from kubefort_coordinator.desired.render import (
    HELD,
    changed_since,
    known_to_all,
    next_spec,
    reaches,
    render,
    running_version,
    version_of,
)
from kubefort_coordinator.pki import external_ca
from kubefort_coordinator.pki.keystore import Pki, may_fetch
from kubefort_coordinator.pki.tokens import Tokens
from kubefort_coordinator.state.records import ClusterRecord, HostRecord, Records
from kubefort_coordinator.state.store import Store
from kubefort_coordinator.state.store.sqlite import SqliteStore
from kubefort_coordinator.util.notifier import Changed

LOG = log.get("coordinator")

GATHER_S = 0.1
LEFT_S = 10.0
"""How long a paused host may take to say so."""

PRIVATE = frozenset(
    {
        *("cordon", "identities", "identity_ends", "ignored_checks", "key_step", "moving", "reached", "renew_before"),
        *("borrowed", "containerd", "restarts", "snapshots", "trial", "trial_failed", "version"),
    }
)
"""Fields of a host's record that no other host's spec shows."""


class Coordinator:
    """Records, keys, bundles and observations. Nothing here waits; `changed` tells of every change.

    store   one in etcd; None: a file in its folder. `moves` is set when the record is to go into the other kind
    """

    def __init__(
        self,
        folder: Path,
        store: Store | None = None,
        *,
        clock: Callable[[], float] = time.time,
        monotonic: Callable[[], float] = time.monotonic,
        enrolment_port: int = ENROLMENT_PORT,
        fleet_port: int = FLEET_PORT,
    ) -> None:
        self.folder = folder
        self.clock, self.monotonic = clock, monotonic
        self.enrolment_port, self.fleet_port = enrolment_port, fleet_port
        self.changed = Changed()
        self._about: dict[str, Changed] = {}
        self.store_kind: StoreKind = "sqlite" if store is None else "etcd"
        self.moves = asyncio.Event()
        self.records = Records(store or SqliteStore(folder / RECORD.name), self._noted)
        self.pki = Pki(folder)
        self.bundles = Bundles(folder / "bundles")
        self.packages = Packages(folder / "packages")
        self.tokens = Tokens(self.records, clock)
        self.observer = Observer(self.changed, clock)
        self.logs = Logs(self.about)
        self.holds = Holds(self.about)
        self.checkups: Checkups[Upgrade, tuple[Check, ...]] = Checkups(self.about)
        self.health_checks: Checkups[None, HostHealth] = Checkups(self.about)
        self._heard: list[Event] = []
        self._since: dict[str, float] = {}
        self._depth = 0
        self._generations: dict[str, int] = {}
        self._strays: dict[str, tuple[int, NodeSpec | None]] = {}
        self._clients: dict[str, tuple[tuple[str, int], tuple[str, str]]] = {}

    def about(self, host: str) -> Changed:
        """What tells of changes of one host's record and spec only: hundreds of streams wait for their own."""
        return self._about.setdefault(host, Changed())

    def _noted(self, kind: str, name: str) -> None:
        if kind in ("host", "spec"):
            self._generations.pop(name, None)
            if name in self._about:
                self._about[name].notify()
        self.changed.notify()

    def artifacts(self, version: str = "", host: HostRecord | None = None) -> tuple[Artifact, ...]:
        """The artifacts of a version, "" for the cluster's, with what a host borrows; none without a bundle of it."""
        try:
            version = version or self.records.need_cluster().cluster.kubernetes_version
            return version_overrides.artifacts(self.bundles, version, host.borrowed if host else {})
        except KubefortError:
            return ()

    def restore_tool(self) -> Path:
        """The program that restores copies of this cluster's etcd; raises Refused where no bundle has it."""
        record = self.records.need_cluster()
        version = version_overrides.source(self.bundles, record.cluster.kubernetes_version, record.borrowed, "etcd")
        return self.bundles.restore_tool(version)

    @contextlib.contextmanager
    def transaction(self, *only: str) -> Iterator[None]:
        """All changes of records inside, with the specs that follow from them, or none. The outermost one counts; where
        it names hosts, other hosts' specs do not follow from what it changes."""
        self._depth += 1
        try:
            with self.records.transaction():
                yield
                if self._depth == 1:
                    self.publish(only=only)
        except BaseException:
            self._generations.clear()  # of specs that were not published after all
            raise
        finally:
            self._depth -= 1

    def publish(self, force: Iterable[str] = (), only: Collection[str] = ()) -> None:
        """Render every host's spec (or those of `only`), and give those that changed (or are named in `force`) the next
        generation."""
        record = self.records.cluster()
        if record is None:
            return
        hosts, forced = self.records.hosts(), set(force)
        copies = self.bundles.copies() if record.store_epoch else {}
        known = known_to_all(record.cluster, hosts)
        with self.records.transaction():
            for host in hosts:
                if only and host.name not in only:
                    continue
                published, version = self.records.spec(host.name), version_of(record, host)
                artifacts = self.artifacts(version, host)
                if not artifacts and published is not None and published.cluster.kubernetes_version == version:
                    artifacts = published.artifacts  # a host without any can mend nothing any more
                upcoming = self.artifacts(host.moving.version, host) if host.moving else ()
                rendered = render(record, known, host, artifacts, upcoming, self._digests(record, host), copies)
                spec = next_spec(published, rendered, force=host.name in forced)
                if spec is not None:
                    self.records.put_spec(spec)
                    LOG.info("spec published", host=host.name, generation=spec.generation, stage=spec.stage)

    def _digests(self, record: ClusterRecord, host: HostRecord) -> dict[str, str]:
        """Secret → SHA-256 of those that were replaced and that the host may have."""
        return {
            name: hashlib.sha256(self.pki.secret(name, numbers)).hexdigest()
            for name, numbers in key_versions.replaced(record, host).items()
            if may_fetch(host.role, name)
        }

    def secret(self, name: str, host: str) -> bytes:
        """A secret of the cluster, in the versions that count on a host."""
        key = key_versions.KEY_OF.get(name)
        if key is None:
            return self.pki.secret(name)
        return self.pki.secret(
            name, key_versions.versions(self.records.need_cluster(), key, self.records.need_host(host))
        )

    def authority(self, name: AuthorityName, host: str = "") -> Authority:
        """One of the cluster's authorities, as it counts on a host, or for whoever talks to all of them."""
        record = self.records.need_cluster()
        return self.pki.cluster(
            name, key_versions.versions(record, name, self.records.need_host(host) if host else None)
        )

    def update_cluster(self, **changes: object) -> None:
        """Change fields of the cluster's record and publish what follows; nothing where they are so already."""
        record = self.records.need_cluster()
        changed = msgspec.structs.replace(record, **changes)
        if changed != record:
            with self.transaction():
                self.records.put_cluster(changed)

    def update_host(self, name: str, **changes: object) -> None:
        """Change fields of a host's record and publish what follows; nothing where they are so already."""
        host = self.records.need_host(name)
        changed = msgspec.structs.replace(host, **changes)
        if changed != host:
            with self.transaction(*((name,) if {*changes} <= PRIVATE else ())):
                self.records.put_host(changed)

    def has_version(self, name: str, version: str) -> bool:
        """Whether everything on a host is of a version of Kubernetes."""
        return running_version(self.records.need_cluster(), self.records.need_host(name)) == version

    def raise_stage(self, name: str, stage: Stage) -> None:
        """Bring a host's desired stage up to `stage`; one that is further stays."""
        if not reaches(self.records.need_host(name), stage):
            self.update_host(name, stage=stage)

    def spec(self, name: str) -> NodeSpec:
        """The published spec of a host; raises Refused where there is none."""
        self.records.need_host(name)
        spec = self.records.spec(name)
        if spec is None:
            self.publish()
            spec = self.records.spec(name)
        if spec is None:
            raise KubefortError(f"{name} has no desired state: there is no cluster")
        return spec

    def meet(self, name: str, term: int, generation: int, held: NodeSpec | None) -> None:
        """Compare the term and generation in an agent's hello with the published spec.

        `held` is the host's spec, or None if it has none or it cannot be decoded. Fencing does not depend on it.
        Raises Refused if the host has a higher term, which means that this coordinator has been superseded.

        A host that rejoins after a forced reset gets a higher generation, because agents refuse a lower one. A host
        that changed after the backup from which this coordinator was restored is marked as diverged, and gets no spec.
        """
        spec = self.spec(name)
        self._strays.pop(name, None)
        if term > spec.term:
            raise Refused(
                f"{name} follows a coordinator that was restored from a backup of this one, which is out of date",
                "end this one: `systemctl disable --now kubefort-coordinator`",
            )
        if spec.stage == "enrolled":
            if spec.generation < generation:
                self._outnumber(name, generation)
        elif term < spec.term and generation > self.records.need_host(name).inherited:
            self._strays[name] = (generation, held)
            if not self.leads(name):
                self.event(name, "RecordOutdated", f"waiting for {self.unsettled(name)}", warning=True)

    def leads(self, name: str) -> bool:
        """Whether a host may be given our spec; one that was changed after our record was made may, once that says the
        same as the host's own."""
        if name in self._strays and not self.strayed(name):
            self.overrule(name)
        return name not in self._strays

    def strayed(self, name: str) -> list[str]:
        """Return the spec fields in which a diverged host differs, or ["spec"] if its spec cannot be decoded."""
        if name not in self._strays:
            return []
        _, held = self._strays[name]
        return ["spec"] if held is None else changed_since(held, self.spec(name))

    def overrule(self, name: str) -> None:
        """From now on our record counts for a host, but for what is all the newer where the host has it."""
        if name in self._strays:
            generation, held = self._strays.pop(name)
            if held is not None:
                self.update_host(name, **{field: getattr(held, field) for field in HELD})
            self._outnumber(name, generation)

    def _outnumber(self, name: str, generation: int) -> None:
        spec = self.spec(name)
        self.records.put_spec(msgspec.structs.replace(spec, generation=max(spec.generation, generation) + 1))

    def unsettled(self, name: str) -> str:
        """ "" when a host is as its spec wants it, else what is waited for.

        Raises Refused where that is in vain: the host is paused, and had time to say that nothing differs.
        """
        if strayed := self.strayed(name):
            what = f"{name} was changed after this record was made ({', '.join(strayed)})"
            return f"a decision: {what}, and keeps what it has; `kfctl coordinator force-sync {name}`"
        generation = self._generations.get(name)
        if generation is None:
            generation = self._generations[name] = self.spec(name).generation
        wait = self.observer.unsettled(name, generation)
        if self.lasted(f"{name} is left as it is", so=bool(wait) and self.is_paused(name)) > LEFT_S:
            self.need_agents(name)
        return wait

    def is_paused(self, name: str) -> bool:
        """Whether the host's agent changes nothing now, because an operator says so."""
        host = self.records.host(name)
        return host is not None and host.paused_until > self.clock()

    def need_agents(self, *names: str) -> None:
        """Raises Refused where one of these hosts is paused: nobody waits for what will not be done."""
        paused = [name for name in names if self.is_paused(name)]
        if paused:
            until = max(self.records.need_host(name).paused_until for name in paused)
            raise Refused(
                f"{', '.join(paused)}: paused until {datetime.fromtimestamp(until, timezone.utc):%Y-%m-%d %H:%M} UTC, "
                "and changed by nobody",
                f"when whoever paused it agrees: `kfctl node unpause {paused[0]}`; then try again",
            )

    def lasted(self, what: str, *, so: bool = True) -> float:
        """For how many seconds it was `so` whenever this was asked. No clock that is set changes that; a restart of the
        coordinator begins anew."""
        if not so:
            self._since.pop(what, None)
            return 0.0
        now = self.monotonic()
        return now - self._since.setdefault(what, now)

    def event(self, host: str, reason: str, message: str, *, warning: bool = False) -> None:
        """Append to the events that operators see."""
        self.records.add_event(Event(self.clock(), host, reason, message, "Warning" if warning else "Normal"))
        LOG.info(message, host=host, reason=reason)

    def hear(self, event: Event) -> None:
        """Take an agent's event; a burst of them is written together, a moment later."""
        self._heard.append(event)
        if len(self._heard) == 1:
            asyncio.get_running_loop().call_later(GATHER_S, self._write_heard)

    def _write_heard(self) -> None:
        heard, self._heard = self._heard, []
        if heard:
            try:
                with self.records.transaction():
                    for event in heard:
                        self.records.add_event(event)
            except KubefortError as error:
                LOG.error("events are lost", number=len(heard), why=error.message)

    def members(self) -> list[HostRecord]:
        """Hosts that are nodes of the cluster."""
        return [each for each in self.records.hosts() if each.joined]

    def control_planes(self, stage: Stage = "control-plane") -> list[HostRecord]:
        """Control-plane hosts at `stage` or beyond; for "etcd", those that are members."""
        found = [each for each in self.records.hosts() if each.role == CONTROL_PLANE and reaches(each, stage)]
        return [each for each in found if each.etcd is not None] if stage == "etcd" else found

    def _own(self, name: AuthorityName, *organizations: str) -> tuple[bytes, bytes, bytes]:
        """Authority, certificate and key (PEM) of the coordinator as a client; a new one every day.

        Raises Unavailable until an external authority has signed.
        """
        authority, common_name = self.authority(name), "kubefort-coordinator"
        if not authority.key:
            key = self.pki.client_key(name, self.records.need_cluster().cluster.key_algorithm)
            own = Certificate(f"coordinator-{name}", name, common_name, organizations)
            signed = external_ca.ask(self.records, "", own, request_for(key, own))
            return authority.certificate.encode(), signed.encode(), key.encode()
        wanted = (authority.certificate, int(self.clock() // 86400))
        kept = self._clients.get(name)
        if kept is None or kept[0] != wanted:
            key = identity.new_key()
            request = identity.certificate_request(key, common_name)
            kept = self._clients[name] = (wanted, (key, authority.sign(request, common_name, organizations)))
        key, certificate = kept[1]
        return authority.certificate.encode(), certificate.encode(), key.encode()

    def kubernetes(self, *hosts: str) -> KubernetesClient:
        """A client of the API servers of those hosts, or of all that have one."""
        chosen = [self.records.need_host(name) for name in hosts] or self.control_planes()
        servers = [f"https://{host_port(host.address)}" for host in chosen]
        return KubernetesClient(servers, *self._own("kubernetes", "system:masters"))

    def etcd(self, *hosts: HostRecord) -> EtcdClient:
        """A client of the etcd members of those hosts, or of all that have one; or of the external etcd."""
        endpoints = [f"https://{host_port(host.address, 2379)}" for host in hosts or self.control_planes("etcd")]
        return EtcdClient(self.records.need_cluster().cluster.external_etcd or endpoints, *self._own("etcd"))

    @property
    def fleet_address(self) -> str:
        return host_port(self.records.settings().address, self.fleet_port)

    def close(self) -> None:
        self._write_heard()
        self.records.store.close()
