"""Run mode static-pod: a manifest that kubelet picks up (cmd/kubeadm/app/util/staticpod/utils.go)."""

import functools
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, TypeGuard

from kubefort.config import kubectl_yaml
from kubefort.kubeadm.names import READ_AT_START, RESTARTED_AT
from kubefort.model.hosts.log import LogQuery

from kubefort_agent.core.components.component import UNPRIVILEGED_ID, Component, Context, HttpCheck, Mount
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.static_pod import StaticPod
from kubefort_agent.system.kubelet import pod_logs
from kubefort_agent.system.log_lines import Log

PROBE_PORT = "probe-port"
PRIORITY = 2_000_001_000
"""The value of the priority class system-node-critical."""

STARTUP_SECONDS = 240
"""The same total as kubeadm (24 probes, 10 s apart), but probing every second, so that the pod is ready sooner."""


def key(component: str) -> str:
    return StaticPod(component, b"").key


def log(component: str, query: LogQuery, root: Path) -> Log:
    return pod_logs.read(component, query, root)


async def restarts(component: str, root: Path) -> int:
    return pod_logs.restarts(component, root)


def resources(component: Component, context: Context, replaces: tuple[str, ...]) -> tuple[Resource, ...]:
    """Return the static pod that runs the component."""
    content = _as_yaml(json.dumps(manifest(component, context)))
    return (
        StaticPod(
            component.name,
            content.encode(),
            component.read_at_start,
            ports=component.ports,
            data=component.data,
            replaces=replaces,
            adopts=context.spec.adopted,
        ),
    )


@functools.lru_cache(maxsize=16)
def _as_yaml(manifest_json: str) -> str:
    """Convert a manifest. PyYAML is slow, and a host's resources name each static pod several times."""
    return kubectl_yaml.dump(json.loads(manifest_json))


def manifest(component: Component, context: Context) -> dict[str, object]:
    """Return the Pod manifest with the operator's patch applied."""
    mounts = sorted(component.mounts, key=lambda mount: mount.name)
    metadata: dict[str, object] = {
        "labels": {"component": component.name, "tier": "control-plane"},
        "name": component.name,
        "namespace": "kube-system",
    }
    annotations = dict(component.annotations)
    if component.read_at_start:
        annotations[READ_AT_START] = StaticPod.STAMP
    if component.restarted:
        annotations[RESTARTED_AT] = component.restarted
    if annotations:
        metadata["annotations"] = annotations
    security: dict[str, object] = {"seccompProfile": {"type": "RuntimeDefault"}}
    if context.facts.selinux:  # the default type, container_t, cannot read the host's keys or write etcd's data
        security["seLinuxOptions"] = {"type": "spc_t"}
    spec: dict[str, object] = {
        "containers": [_container(component, mounts, named_port=context.rules.named_probe_ports)],
        "hostNetwork": True,
        "priority": PRIORITY,
        "priorityClassName": "system-node-critical",
        "securityContext": security,
        "volumes": [_volume(mount) for mount in mounts],
    }
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}
    return merge(pod, component.patch)


def _container(component: Component, mounts: list[Mount], *, named_port: bool) -> dict[str, object]:
    """Return the pod's container. With `named_port`, its probes refer to the port by name instead of by number."""
    port: int | str = PROBE_PORT if named_port else component.port
    startup = component.startup or component.liveness
    container: dict[str, object] = {
        "command": list(component.command),
        "image": component.image,
        "imagePullPolicy": "IfNotPresent",
        # The thresholds of the liveness and readiness probes are kubeadm's.
        "livenessProbe": _probe(component.liveness, port, failures=8, delay=10, period=10),
        "name": component.name,
        "resources": {"requests": dict(component.requests)},
        "startupProbe": _probe(startup, port, failures=STARTUP_SECONDS, delay=0, period=1),
        "volumeMounts": [_volume_mount(mount) for mount in mounts],
    }
    if component.readiness is not None:
        container["readinessProbe"] = _probe(component.readiness, port, failures=3, delay=0, period=1)
    if named_port:
        container["ports"] = [{"containerPort": component.port, "name": PROBE_PORT, "protocol": "TCP"}]
    if not component.privileged:
        container["securityContext"] = {"runAsUser": UNPRIVILEGED_ID, "runAsGroup": UNPRIVILEGED_ID}
    if component.environment:
        container["env"] = [{"name": name, "value": value} for name, value in component.environment]
    return container


def _probe(check: HttpCheck, port: int | str, *, failures: int, delay: int, period: int) -> dict[str, object]:
    http_get: dict[str, object] = {"path": check.path, "port": port, "scheme": check.scheme}
    if check.host:
        http_get = {"host": check.host, **http_get}
    probe: dict[str, object] = {
        "failureThreshold": failures,
        "httpGet": http_get,
        "periodSeconds": period,
        "timeoutSeconds": 15,
    }
    if delay:
        probe["initialDelaySeconds"] = delay
    return probe


def _volume(mount: Mount) -> dict[str, object]:
    source: dict[str, Any] = {"path": mount.host_path}
    if mount.kind:
        source["type"] = mount.kind
    return {"hostPath": source, "name": mount.name}


def _volume_mount(mount: Mount) -> dict[str, object]:
    volume_mount: dict[str, object] = {"mountPath": mount.mount_path, "name": mount.name}
    if mount.read_only:
        volume_mount["readOnly"] = True
    return volume_mount


def merge(document: Mapping[str, object], patch: Mapping[str, object]) -> dict[str, object]:
    """Return the patched document, much like a Kubernetes strategic merge patch.

    Maps are merged, None deletes a key, lists of named items are merged by name, and all other values are replaced.
    """
    merged = dict(document)
    for key, new_value in patch.items():
        old_value = merged.get(key)
        if new_value is None:
            merged.pop(key, None)
        elif isinstance(new_value, Mapping):
            merged[key] = merge(old_value if isinstance(old_value, Mapping) else {}, new_value)
        elif _is_list_of_named(old_value) and _is_list_of_named(new_value) and new_value:  # an empty list replaces
            merged[key] = _merge_named(old_value, new_value)
        else:
            merged[key] = new_value
    return merged


def _is_list_of_named(value: object) -> TypeGuard[list[Mapping[str, object]]]:
    return isinstance(value, list) and all(isinstance(item, Mapping) and "name" in item for item in value)


def _merge_named(items: list[Mapping[str, object]], patches: list[Mapping[str, object]]) -> list[dict[str, object]]:
    by_name = {str(item["name"]): dict(item) for item in items}
    for patch in patches:
        name = str(patch["name"])
        by_name[name] = merge(by_name.get(name, {}), patch)
    return list(by_name.values())
