"""Maintain proto/schemas/: a JSON Schema for every document that Kubefort sends or stores, and their baseline.

python packaging/schemas.py generate  write the schemas (`make generate`)
python packaging/schemas.py check     fail if they are stale, or break with the last release (`make lint`)
python packaging/schemas.py baseline  copy the last release's schemas and .proto files from git (`make schema-baseline`)
"""

import argparse
import io
import json
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Collection
from pathlib import Path
from typing import Any

import msgspec
from kfctl.actions.access.operators import Grant
from kfctl.api.credentials import Operator
from kubefort import disks
from kubefort.config.loader import ClusterFile
from kubefort.migrations import chain, last_release
from kubefort.model.access import AuditEntry
from kubefort.model.hosts import connectivity
from kubefort.model.hosts.cluster_shutdown import Countdown
from kubefort.model.hosts.coordinators import Coordinators, ReplicaStatus
from kubefort.model.hosts.log import LogLine, LogQuery
from kubefort.model.hosts.spec import Artifact, NodeSpec, Upgrade
from kubefort.model.hosts.status import Check, Event, Facts, NodeStatus
from kubefort.model.hosts.support import SupportPart
from kubefort.model.network import vip, vip_services
from kubefort.model.network.routes import RouteTable, RouteUpdate
from kubefort.model.operations.operation import OperationState, PhaseState, Plan
from kubefort.model.operations.restore import RestorePlan, StoredState
from kubefort.model.releases.bundle import Manifest
from kubefort.model.reports.etcd_status import EtcdStatus
from kubefort.model.reports.fleet import HostQuery
from kubefort.model.reports.health import HostHealth
from kubefort.model.reports.overview import Overview
from kubefort.model.settings.power import PowerReading
from kubefort_agent.core.link.coordinator_address import AgentConfig
from kubefort_agent.core.link.pace import SavedPace
from kubefort_agent.core.reconcile.ledger import file_type
from kubefort_agent.desired import DESIRED
from kubefort_agent.features.reboot.boot_event import LastBoot
from kubefort_agent.features.shutdown import pod_stop
from kubefort_agent.system import config_edits
from kubefort_agent.system.loaded_files import LoadedFile
from kubefort_agent.vip.sequence_store import _Saved
from kubefort_coordinator.core.feature import operation_types, planners
from kubefort_coordinator.core.state.records import documents
from kubefort_coordinator.core.state.records.host_part import HOST_PARTS
from kubefort_coordinator.core.state.records.specs import SharedSpec, StoredSpec
from kubefort_coordinator.features.notifications.records import NotificationHistory, Outbox
from kubefort_coordinator.features.patches.records import PatchRecord
from kubefort_coordinator.features.power.bmc.call import BmcRequest
from kubefort_coordinator.features.power.outage import BootRecord
from kubefort_coordinator.lifecycle.addons.records import AddonRecord
from kubefort_coordinator.lifecycle.backups.backup_coverage import Receipt
from kubefort_coordinator.lifecycle.backups.records import SnapshotRecord
from kubefort_coordinator.lifecycle.backups.snapshots_s3 import LastUpload, LocalBackup
from kubefort_coordinator.lifecycle.replication.etcd_store import Change, Head
from kubefort_coordinator.lifecycle.rollout.records import DoneBatch, RolloutRecord
from kubefort_coordinator.lifecycle.rollout.rules.health import BatchBaseline, WorkloadBaseline
from kubefort_coordinator.registry import FEATURES

from schema_compat import Incompatibility, Schema, incompatibilities

PROTO = Path(__file__).resolve().parents[1] / "proto"
SCHEMAS = PROTO / "schemas"
BASELINE, PROTO_BASELINE = "baseline/documents.json", "baseline/proto.binpb"

DOCUMENTS: dict[str, Any] = {
    "wire/node-spec": NodeSpec,  # also the agent's spec.json
    "wire/route-update": RouteUpdate,
    "wire/node-status": NodeStatus,
    "wire/event": Event,  # also in the store
    "wire/facts": Facts,
    "wire/checks": tuple[Check, ...],
    "wire/upgrade": Upgrade,
    "wire/host-health": HostHealth,
    "wire/connectivity-request": connectivity.ConnectivityRequest,
    "wire/connectivity-answer": connectivity.ConnectivityAnswer,
    "wire/support-part": SupportPart,
    "wire/log-query": LogQuery,
    "wire/log-lines": tuple[LogLine, ...],
    "wire/overview": Overview,
    "wire/etcd-status": EtcdStatus,
    "wire/power-reading": PowerReading,
    "wire/bmc-request": BmcRequest,  # after a package upgrade, the child process is newer than the coordinator
    "wire/host-query": HostQuery,
    "wire/operation-state": OperationState,
    "wire/plan": Plan,
    "wire/audit-entry": AuditEntry,  # also in the store
    "files/operator-grant": Grant,
    **{f"plans/{name}": planner.arguments for name, planner in planners(FEATURES).items()},
    **{f"operations/{name}": kind.arguments for name, kind in operation_types(FEATURES).items()},
    "store/settings": documents.CoordinatorSettings,
    "store/cluster": documents.ClusterRecord,
    "store/fleet-ca": documents.FleetCARecord,
    "store/services": documents.ServicesRecord,
    "store/routes": documents.RoutesRecord,
    "store/spec": StoredSpec,
    "store/shared-spec": SharedSpec,
    "store/host": documents.HostRecord,
    **{f"store/host-{part.name.lower()}": part.record for part in HOST_PARTS},
    "store/operator": documents.OperatorRecord,
    "store/token": documents.TokenRecord,
    "store/request": documents.CSRRecord,
    "store/operation": documents.OperationRecord,
    "store/phase": PhaseState,
    "store/rollout": RolloutRecord,
    "store/done-batch": DoneBatch,
    "store/batch-baseline": BatchBaseline,
    "store/workload-baseline": WorkloadBaseline,
    "store/addon": AddonRecord,
    "store/snapshot": SnapshotRecord,
    "store/boot": BootRecord,
    "store/patches": PatchRecord,
    "store/notifications": NotificationHistory,
    "store/outbox": Outbox,
    "store/etcd-head": Head,
    "store/etcd-entry": list[Change],
    "files/agent-config": AgentConfig,
    "files/disk-record": disks.DirectoryRecord,
    "files/agent-shutdown": Countdown,
    "files/agent-shutdown-pods": dict[str, pod_stop.StopOrder],
    "files/agent-boot": LastBoot,
    "files/agent-pace": SavedPace,
    "files/agent-loaded": dict[str, LoadedFile],
    "files/agent-routes": RouteTable,
    "files/agent-edit": config_edits.ConfigEditRecord,
    "files/agent-ledger": file_type(DESIRED.undo_steps),
    "files/backup-receipt": Receipt,
    "files/restore-plan": RestorePlan,
    "files/stored-state": StoredState,
    "wire/replica-status": ReplicaStatus,
    "files/downloaded-backup": LocalBackup,
    "files/last-upload": LastUpload,
    "files/bundle-manifest": Manifest,
    "files/cluster": ClusterFile,
    "files/coordinators": Coordinators,
    "files/operator-credentials": Operator,
    "files/package-index": tuple[Artifact, ...],
    "vip/config": vip.VipFile,
    "vip/anycast": vip.AnycastFile,
    "vip/services": vip_services.ServicesFile,
    "vip/services-forwarding": vip_services.Forwarding,
    "vip/services-reply": vip_services.ServicesReply,
    "vip/request": vip.VipRequest,
    "vip/reply": vip.VipReply,
    "vip/probe": vip.VipProbe,
    "vip/sequence": _Saved,
}
"""File name below proto/schemas/, without ".json" → type. Types nested in these need no entry."""

READ_BY_AGENTS = (
    *("wire/node-spec", "wire/route-update", "wire/upgrade", "wire/connectivity-request", "wire/log-query"),
    *("files/agent-", "files/disk-record", "files/coordinators", "files/operator-credentials", "vip/"),
)
"""Prefixes of the documents that a host of the last release gets, or finds on its disk after a rollback."""


def schema_of(kind: Any) -> Schema:
    """Return a type's JSON Schema without the docstrings, so that rewording them does not change it."""
    schema = msgspec.json.schema(kind, schema_hook=_any_json)
    for definition in schema.get("$defs", {}).values():
        definition.pop("description", None)
    normalized: Schema = json.loads(msgspec.json.encode(schema))
    return normalized


def _any_json(kind: type) -> dict[str, Any]:
    if kind is not object:
        raise NotImplementedError
    return {"$comment": "any JSON value"}  # msgspec rejects an empty schema


def _text(value: object) -> str:
    return json.dumps(value, indent=1, sort_keys=True) + "\n"


def stale_files(directory: Path, schemas: dict[str, Schema]) -> dict[Path, str | None]:
    """Return the files that differ from `schemas`: path → expected content, or None if the file should not exist."""
    wanted = {directory / f"{name}.json": _text(schema) for name, schema in schemas.items()}
    found = {path: path.read_text() for path in directory.rglob("*.json") if path != directory / BASELINE}
    return {path: wanted.get(path) for path in sorted({*wanted, *found}) if wanted.get(path) != found.get(path)}


def generate(directory: Path, schemas: dict[str, Schema]) -> None:
    """Write the schemas that changed, and delete those of removed documents. Leaves the baseline alone."""
    for path, content in stale_files(directory, schemas).items():
        if content is None:
            path.unlink()
        else:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(content)


def write_baseline(directory: Path, repository: Path, commit: str) -> None:
    """Make the schemas and .proto files of a commit the baseline. The working tree can never become the baseline."""
    archive = subprocess.run(["git", "-C", repository, "archive", commit, "proto"], stdout=subprocess.PIPE, check=True)
    with tempfile.TemporaryDirectory() as temporary, tarfile.open(fileobj=io.BytesIO(archive.stdout)) as tar:
        tar.extractall(temporary, filter="data")
        proto = Path(temporary, "proto")
        lines = []
        for path in sorted(proto.glob("schemas/*/*.json")):
            if path.parent.name != "baseline":
                schema = json.dumps(json.loads(path.read_text()), sort_keys=True)
                lines.append(f'"{path.parent.name}/{path.stem}": {schema}')
        (directory / BASELINE).parent.mkdir(parents=True, exist_ok=True)
        (directory / BASELINE).write_text("{\n" + ",\n".join(lines) + "\n}\n")
        if error := _buf("build", str(proto), "--exclude-source-info", "--output", str(directory / PROTO_BASELINE)):
            sys.exit(error)


def unmigrated(baseline: dict[str, Schema], schemas: dict[str, Schema], converted: Collection[str]) -> list[str]:
    """Return a line for each change that makes a document of the last release unreadable, unless it is `converted`."""
    return [_line(change) for change in incompatibilities(baseline, schemas) if change.path not in converted]


def unknown_to_agent(baseline: dict[str, Schema], schemas: dict[str, Schema], withheld: Collection[str]) -> list[str]:
    """Return a line for each thing that the last release's agent may get and cannot read, unless it is `withheld`."""
    for_agent = {name: schemas[name] for name in baseline if name in schemas and name.startswith(READ_BY_AGENTS)}
    changes = incompatibilities(for_agent, baseline)
    return [f"{change.path}: is new" for change in changes if change.path not in withheld]


def _line(change: Incompatibility) -> str:
    return f"{change.path}: {change.reason} {change.detail}".strip()


def proto_changes(directory: Path, proto: Path) -> list[str]:
    """Return a line for each change to the .proto files that is incompatible with the baseline."""
    return _buf("breaking", str(proto), "--against", str(directory / PROTO_BASELINE)).splitlines()


def problems(schemas: dict[str, Schema]) -> list[str]:
    """Return the lines of a report on all that is wrong with `schemas`. It is empty if nothing is."""
    baseline = json.loads((SCHEMAS / BASELINE).read_text())
    converted = {path for migration in chain.MIGRATIONS[last_release.FORMAT :] for path in migration.CONVERTS}
    release = f"Kubefort {last_release.VERSION}"
    sections = {
        f"These changes break with {release}. Convert each in a migration, and list it in CONVERTS there:": unmigrated(
            baseline, schemas, converted
        ),
        f"The agent of {release} cannot read these. List each in UNKNOWN in last_release.py:": unknown_to_agent(
            baseline, schemas, last_release.UNKNOWN
        ),
        f"These changes to .proto files break with {release}. Undo them:": proto_changes(SCHEMAS, PROTO),
        "These schemas are out of date. Run `make generate`:": list(map(str, stale_files(SCHEMAS, schemas))),
    }
    report = []
    for heading, lines in sections.items():
        if lines:
            report += [heading, *(f"  {line}" for line in lines)]
    return report


def _buf(*arguments: str) -> str:
    """Run buf, and return "" if it succeeds, or else its output."""
    command = [str(Path(sys.executable).with_name("buf")), *arguments]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    return (result.stdout + result.stderr or f"buf exited with {result.returncode}") if result.returncode else ""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("command", choices=("generate", "check", "baseline"))
    command = parser.parse_args().command
    schemas = {name: schema_of(kind) for name, kind in DOCUMENTS.items()}
    if command == "generate":
        generate(SCHEMAS, schemas)
    elif command == "baseline":
        write_baseline(SCHEMAS, PROTO.parent, last_release.COMMIT)
    elif report := problems(schemas):
        sys.exit("\n".join([*report, 'See "Change a document or a .proto file" in CONTRIBUTING.md.']))


if __name__ == "__main__":
    main()
