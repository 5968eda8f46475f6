"""Validate a patch for a static pod. kubelet ignores an invalid manifest, and the component then does not run."""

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
_RESOURCES: Fields = {dict: "limits requests"}
_TYPE_NAMES = {str: "a string", dict: "a mapping", list: "a list", int: "an integer", bool: "true or false"}


def patch_problems(component: str, patch: Mapping[str, Any], volumes: Collection[str]) -> list[ConfigProblem]:
    """Return the problems of a patch. `volumes` are the names of the volumes that the pod has without the patch."""
    path = f"components.{component}.patch"
    problems = list(_structure_problems(path, patch))
    if problems:
        # The other checks rely on a valid structure.
        return problems
    problems += _protected_field_problems(path, patch, component)
    problems += _metadata_problems(f"{path}.metadata", patch.get("metadata") or {})

    spec = patch.get("spec") or {}
    pod_volumes = {volume["name"] for volume in spec.get("volumes") or ()}
    pod_volumes.update(volumes)
    for key in ("containers", "initContainers"):
        for container_path, container in _list_items(f"{path}.spec", spec, key):
            if key == "containers" and container["name"] == component:
                problems += _component_container_problems(container_path, container, volumes, pod_volumes)
            else:
                problems += _added_container_problems(container_path, container, pod_volumes)
    return problems


def patched_volumes(component: str, patch: Mapping[str, Any]) -> list[Volume]:
    """Return the volumes that a valid patch mounts into the component's container."""
    spec = patch.get("spec") or {}
    host_paths = {}
    for volume in spec.get("volumes") or ():
        host_paths[volume["name"]] = (volume.get("hostPath") or {}).get("path")

    mounts: list[Mapping[str, Any]] = []
    for container in spec.get("containers") or ():
        if container["name"] == component:
            mounts += container.get("volumeMounts") or ()

    volumes = []
    for mount in mounts:
        mount_path = mount.get("mountPath")
        if mount_path:
            # A volume for which the patch gives no host path counts as mounted at its own path.
            host_path = host_paths.get(mount["name"]) or mount_path
            volumes.append(Volume(mount["name"], str(host_path), mount_path, read_only=bool(mount.get("readOnly"))))
    return volumes


def _structure_problems(path: str, patch: Mapping[str, Any]) -> Iterator[ConfigProblem]:
    """Yield the unknown fields, the values of a wrong type, and the list items without a name."""
    yield from _field_problems(path, patch, _POD)
    for key, fields in (("metadata", _METADATA), ("spec", _SPEC)):
        if isinstance(patch.get(key), dict):
            yield from _field_problems(child(path, key), patch[key], fields)
    spec_path = child(path, "spec")
    spec = patch.get("spec")
    yield from _named_item_problems(spec_path, spec, "volumes", _VOLUME)
    for key in ("containers", "initContainers"):
        yield from _named_item_problems(spec_path, spec, key, _CONTAINER)
        for container_path, container in _list_items(spec_path, spec, key):
            if isinstance(container, dict):
                yield from _container_structure_problems(container_path, container)


def _container_structure_problems(path: str, container: dict[str, Any]) -> Iterator[ConfigProblem]:
    yield from _named_item_problems(path, container, "volumeMounts", _MOUNT)
    yield from _named_item_problems(path, container, "env", _ENV)
    for key, value in container.items():
        if not isinstance(value, dict):
            continue
        if key == "resources":
            yield from _field_problems(child(path, key), value, _RESOURCES)
        elif key.endswith("Probe"):
            yield from _field_problems(child(path, key), value, _PROBE)


def _list_items(path: str, parent: Any, key: str) -> list[tuple[str, Any]]:
    """Return (path, item) for each item of `parent[key]`, or nothing if that is not a list. `path` is the parent's."""
    items = parent.get(key) if isinstance(parent, dict) else None
    if not isinstance(items, list):
        return []
    list_path = child(path, key)
    return [(child(list_path, index), item) for index, item in enumerate(items)]


def _named_item_problems(path: str, parent: Any, key: str, fields: Fields) -> Iterator[ConfigProblem]:
    """Check that each item of the list `parent[key]` is a mapping with a name and with only these fields."""
    for item_path, item in _list_items(path, parent, key):
        if isinstance(item, dict) and item.get("name"):
            yield from _field_problems(item_path, item, fields)
        else:
            yield ConfigProblem(item_path, "expected a mapping with a name")


def _field_problems(path: str, given: Mapping[str, Any], fields: Fields) -> Iterator[ConfigProblem]:
    """Check the keys of a mapping and the types of its values. Null, which removes a key, is valid for any type."""
    types = {name: kind for kind, names in fields.items() for name in names.split()}
    for key, value in given.items():
        if key not in types:
            message = f"not a field that a static pod can have here; valid keys: {', '.join(sorted(types))}"
            yield ConfigProblem(child(path, key), message, at_key=True)
        elif value is not None and type(value) is not types[key]:
            yield ConfigProblem(child(path, key), f"expected {_TYPE_NAMES[types[key]]}")


def _protected_field_problems(path: str, patch: Mapping[str, Any], component: str) -> Iterator[ConfigProblem]:
    """Yield the fields that the patch must not change or remove."""
    metadata = patch.get("metadata") or {}
    spec = patch.get("spec") or {}
    yield from _changed_fields(path, patch, {"apiVersion": "v1", "kind": "Pod"})
    yield from _changed_fields(f"{path}.metadata", metadata, {"name": component, "namespace": "kube-system"})
    yield from _changed_fields(f"{path}.spec", spec, {"hostNetwork": True, "restartPolicy": "Always"})
    yield from _removed_fields(path, patch, ("metadata", "spec"))
    yield from _removed_fields(f"{path}.spec", spec, ("containers", "volumes"))


def _changed_fields(path: str, given: Mapping[str, Any], fixed: Mapping[str, object]) -> Iterator[ConfigProblem]:
    for key, value in fixed.items():
        if key in given and given[key] != value:
            yield ConfigProblem(child(path, key), "cannot be changed")


def _removed_fields(path: str, given: Mapping[str, Any], required: Collection[str]) -> Iterator[ConfigProblem]:
    for key in required:
        if key in given and given[key] in (None, []):
            yield ConfigProblem(child(path, key), "cannot be removed")


def _metadata_problems(path: str, metadata: Mapping[str, Any]) -> Iterator[ConfigProblem]:
    for key in ("annotations", "labels"):
        for name, value in (metadata.get(key) or {}).items():
            if value is not None and not isinstance(value, str):
                yield ConfigProblem(child(f"{path}.{key}", name), "expected a string")


def _component_container_problems(
    path: str, container: Mapping[str, Any], already_mounted: Collection[str], pod_volumes: Collection[str]
) -> Iterator[ConfigProblem]:
    """Check a patch of the component's own container, which already has an image, probes, requests and mounts."""
    if "image" in container and not container["image"]:
        yield _missing_image(path, container)
    if "command" in container:
        yield ConfigProblem(f"{path}.command", "would replace all flags of the component; use extraArgs")
    yield from _argument_problems(path, container)
    yield from _mount_problems(path, container, already_mounted, pod_volumes)
    for name in ("livenessProbe", "readinessProbe", "startupProbe"):
        probe = container.get(name) or {}
        adds_handler = any(probe.get(handler) for handler in ("exec", "grpc", "tcpSocket"))
        # The default probes use httpGet, and null in a patch removes a field.
        removes_http_get = "httpGet" in probe and probe["httpGet"] is None
        if adds_handler and not removes_http_get:
            yield ConfigProblem(child(path, name), "a probe can have only one handler; add httpGet: null")
    yield from _resource_problems(path, container, default_requests=REQUESTS.get(container["name"], {}))


def _added_container_problems(
    path: str, container: Mapping[str, Any], pod_volumes: Collection[str]
) -> Iterator[ConfigProblem]:
    """Check a container that the patch adds to the pod."""
    if not container.get("image"):
        yield _missing_image(path, container)
    yield from _argument_problems(path, container)
    yield from _mount_problems(path, container, already_mounted=(), pod_volumes=pod_volumes)
    yield from _resource_problems(path, container, default_requests={})


def _missing_image(path: str, container: Mapping[str, Any]) -> ConfigProblem:
    return ConfigProblem(path, f"container {container['name']} has no image; a component's container has its name")


def _argument_problems(path: str, container: Mapping[str, Any]) -> Iterator[ConfigProblem]:
    for key in ("command", "args"):
        for argument_path, argument in _list_items(path, container, key):
            if not isinstance(argument, str):
                yield ConfigProblem(argument_path, "expected a string")


def _mount_problems(
    path: str, container: Mapping[str, Any], already_mounted: Collection[str], pod_volumes: Collection[str]
) -> Iterator[ConfigProblem]:
    for item_path, mount in _list_items(path, container, "volumeMounts"):
        # A patch of an existing mount may omit mountPath, but not empty it.
        has_mount_path = bool(mount["mountPath"]) if "mountPath" in mount else mount["name"] in already_mounted
        if mount["name"] not in pod_volumes:
            yield ConfigProblem(item_path, f"the pod has no volume {mount['name']}")
        elif not has_mount_path:
            yield ConfigProblem(item_path, "mountPath is missing")


def _resource_problems(
    container_path: str, container: Mapping[str, Any], default_requests: dict[str, str]
) -> Iterator[ConfigProblem]:
    """Yield the malformed quantities, and the limits that are below the request after the patch."""
    path = f"{container_path}.resources"
    resources = container.get("resources") or {}
    patched_requests = resources.get("requests", {})
    # Omitted requests keep the defaults, and given ones are merged into them. `requests: null` (None) removes them all.
    requests = {} if patched_requests is None else default_requests | patched_requests
    limits = resources.get("limits") or {}
    for key, values in (("requests", requests), ("limits", limits)):
        for name, value in values.items():
            if value is not None and quantity(value) is None:
                yield ConfigProblem(child(f"{path}.{key}", name), f'"{value}" is not a quantity such as 500m or 2Gi')
    for name, value in limits.items():
        limit = quantity(value)
        request = quantity(requests.get(name))
        if limit is not None and request is not None and limit < request:
            yield ConfigProblem(child(f"{path}.limits", name), f"{value} is less than the request, {requests[name]}")
