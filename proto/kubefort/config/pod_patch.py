"""Validate a patch for a static pod. kubelet ignores an invalid manifest, and the component then does not run."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any

from kubefort.config.problem import ConfigProblem
from kubefort.config.strict_yaml import child
from kubefort.kubeadm.documents import quantity
from kubefort.kubeadm.names import REQUESTS
from kubefort.model.settings.cluster import Volume

Fields = Mapping[type, str]
"""Type → the names of the fields of that type."""

_POD: Fields = {str: "apiVersion kind", dict: "metadata spec"}
_METADATA: Fields = {dict: "annotations labels", str: "name namespace"}
_SPEC: Fields = {
    list: """containers hostAliases imagePullSecrets initContainers readinessGates tolerations
        topologySpreadConstraints volumes""",
    dict: "affinity dnsConfig nodeSelector os overhead resources securityContext",
    str: "dnsPolicy hostname preemptionPolicy priorityClassName restartPolicy runtimeClassName schedulerName subdomain",
    int: "activeDeadlineSeconds priority terminationGracePeriodSeconds",
    bool: """automountServiceAccountToken enableServiceLinks hostIPC hostNetwork hostPID hostUsers setHostnameAsFQDN
        shareProcessNamespace""",
}
_CONTAINER: Fields = {
    list: "args command env ports resizePolicy restartPolicyRules volumeDevices volumeMounts",
    dict: "lifecycle livenessProbe readinessProbe resources securityContext startupProbe",
    str: "image imagePullPolicy name restartPolicy terminationMessagePath terminationMessagePolicy workingDir",
    bool: "stdin stdinOnce tty",
}
_PROBE: Fields = {
    dict: "exec grpc httpGet tcpSocket",
    int: """failureThreshold initialDelaySeconds periodSeconds successThreshold terminationGracePeriodSeconds
        timeoutSeconds""",
}
_MOUNT: Fields = {
    str: "mountPath mountPropagation name recursiveReadOnly subPath subPathExpr",
    bool: "readOnly",
}
_VOLUME: Fields = {str: "name", dict: "downwardAPI emptyDir hostPath image nfs"}
_ENV: Fields = {str: "name value", dict: "valueFrom"}
_TYPES = {str: "a string", dict: "a mapping", list: "a list", int: "an integer", bool: "true or false"}


def patch_problems(component: str, patch: Mapping[str, Any], volumes: Collection[str]) -> list[ConfigProblem]:
    """Return the problems of a patch. `volumes` are the names of the volumes that the pod has without the patch."""
    path = f"components.{component}.patch"
    if found := list(_structure(path, patch)):
        return found
    metadata = patch.get("metadata") or {}
    spec = patch.get("spec") or {}
    fixed = (
        (path, patch, {"apiVersion": "v1", "kind": "Pod"}),
        (f"{path}.metadata", metadata, {"name": component, "namespace": "kube-system"}),
        (f"{path}.spec", spec, {"hostNetwork": True, "restartPolicy": "Always"}),
    )
    for here, given, values in fixed:
        changed = (key for key, value in values.items() if given.get(key, value) != value)
        found += [ConfigProblem(child(here, key), "cannot be changed") for key in changed]
    for here, given, keys in ((path, patch, ("metadata", "spec")), (f"{path}.spec", spec, ("containers", "volumes"))):
        found += [
            ConfigProblem(child(here, key), "cannot be removed") for key in keys if given.get(key, {}) in (None, [])
        ]
    for key in ("annotations", "labels"):
        wrong = (name for name, value in (metadata.get(key) or {}).items() if not isinstance(value, (str, type(None))))
        found += [ConfigProblem(child(f"{path}.metadata.{key}", name), "expected a string") for name in wrong]
    known = {*volumes, *(each["name"] for each in spec.get("volumes") or ())}
    for key in ("containers", "initContainers"):
        for here, container in _listed(f"{path}.spec", spec, key):
            own = key == "containers" and container["name"] == component
            found += _container(here, container, component if own else "", volumes if own else (), known)
    return found


def patched_volumes(component: str, patch: Mapping[str, Any]) -> list[Volume]:
    """Return the volumes that a valid patch mounts into the component's container."""
    spec = patch.get("spec") or {}
    sources = {each["name"]: (each.get("hostPath") or {}).get("path") for each in spec.get("volumes") or ()}
    return [
        Volume(each["name"], str(sources.get(each["name"]) or target), target, bool(each.get("readOnly")))
        for container in spec.get("containers") or ()
        if container["name"] == component
        for each in container.get("volumeMounts") or ()
        if (target := each.get("mountPath"))
    ]


def _structure(path: str, patch: Mapping[str, Any]) -> Iterator[ConfigProblem]:
    yield from _fields(path, patch, _POD)
    for key, fields in (("metadata", _METADATA), ("spec", _SPEC)):
        if isinstance(patch.get(key), dict):
            yield from _fields(child(path, key), patch[key], fields)
    path = child(path, "spec")
    spec = patch.get("spec")
    yield from _named(path, spec, "volumes", _VOLUME)
    for key in ("containers", "initContainers"):
        yield from _named(path, spec, key, _CONTAINER)
        for here, container in _listed(path, spec, key):
            yield from _named(here, container, "volumeMounts", _MOUNT)
            yield from _named(here, container, "env", _ENV)
            for name, value in container.items() if isinstance(container, dict) else ():
                if isinstance(value, dict) and (name.endswith("Probe") or name == "resources"):
                    fields = {dict: "limits requests"} if name == "resources" else _PROBE
                    yield from _fields(child(here, name), value, fields)


def _listed(path: str, parent: Any, key: str) -> list[tuple[str, Any]]:
    found = parent.get(key) if isinstance(parent, dict) else None
    return [(child(child(path, key), n), each) for n, each in enumerate(found)] if isinstance(found, list) else []


def _named(path: str, parent: Any, key: str, fields: Fields) -> Iterator[ConfigProblem]:
    for here, item in _listed(path, parent, key):
        if isinstance(item, dict) and item.get("name"):
            yield from _fields(here, item, fields)
        else:
            yield ConfigProblem(here, "expected a mapping with a name")


def _fields(path: str, given: Mapping[str, Any], fields: Fields) -> Iterator[ConfigProblem]:
    types = {name: kind for kind, names in fields.items() for name in names.split()}
    for key, value in given.items():
        if key not in types:
            message = f"not a field that a static pod can have here; valid keys: {', '.join(sorted(types))}"
            yield ConfigProblem(child(path, key), message, at_key=True)
        elif value is not None and type(value) is not types[key]:
            yield ConfigProblem(child(path, key), f"expected {_TYPES[types[key]]}")


def _container(
    path: str, container: Mapping[str, Any], component: str, mounted: Collection[str], volumes: Collection[str]
) -> Iterator[ConfigProblem]:
    """Check a container. `component` is "" for a container that the patch adds."""
    if not container.get("image", component):
        yield ConfigProblem(path, f"container {container['name']} has no image; a component's container has its name")
    if component and "command" in container:
        yield ConfigProblem(f"{path}.command", "would replace all flags of the component; use extraArgs")
    for key in ("command", "args"):
        wrong = (here for here, each in _listed(path, container, key) if not isinstance(each, str))
        yield from (ConfigProblem(here, "expected a string") for here in wrong)
    for here, mount in _listed(path, container, "volumeMounts"):
        if mount["name"] not in volumes:
            yield ConfigProblem(here, f"the pod has no volume {mount['name']}")
        elif not mount.get("mountPath", mount["name"] in mounted):
            yield ConfigProblem(here, "mountPath is missing")
    for name in ("livenessProbe", "readinessProbe", "startupProbe") if component else ():
        probe = container.get(name) or {}
        if any(probe.get(each) for each in ("exec", "grpc", "tcpSocket")) and probe.get("httpGet", {}) is not None:
            yield ConfigProblem(child(path, name), "a probe can have only one handler; add httpGet: null")
    yield from _resources(f"{path}.resources", container.get("resources") or {}, component)


def _resources(path: str, resources: Mapping[str, Any], component: str) -> Iterator[ConfigProblem]:
    defaults = REQUESTS.get(component, {})
    given = resources.get("requests", {})
    requests = {} if given is None else defaults | given
    limits = resources.get("limits") or {}
    for key, values in (("requests", requests), ("limits", limits)):
        for name, value in values.items():
            if value is not None and quantity(value) is None:
                yield ConfigProblem(child(child(path, key), name), f'"{value}" is not a quantity such as 500m or 2Gi')
    for name, value in limits.items():
        limit = quantity(value)
        request = quantity(requests.get(name))
        if limit is not None and request is not None and limit < request:
            yield ConfigProblem(child(f"{path}.limits", name), f"{value} is less than the request, {requests[name]}")
