"""Read a control-plane component's settings from kubeadm's configuration and from its running pods. Does no I/O.

The pods also show manual edits and kubeadm's patches. An edit is kept if every host has it. If the hosts differ, the
operator decides, because cluster.yaml has one set of settings for all hosts.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from kubefort.config.volumes import default_volumes
from kubefort.kubeadm.flags import (
    ANY_ADDRESS,
    API_SERVER_SHUTDOWN,
    HOST_ADDRESS,
    LISTEN_FLAGS,
    LOOPBACKS,
    combine,
    default_flags,
    health_listener,
)
from kubefort.kubeadm.names import PORTS, REQUESTS
from kubefort.model.document import Object
from kubefort.model.settings.cluster import Cluster, ComponentSettings
from kubefort.model.versions import NEWEST, OLDEST, Version, VersionRules, parse, rules

from kfctl.actions.adoption.adopt_fields import LostSetting

EDITS_CHECK = "ManifestEdits"
FIELDS = ("extraArgs", "extraVolumes", "extraEnvs", "patch")
_SUBNETS = ("cluster-cidr", "service-cluster-ip-range")
_OWN_ADDRESS = (*LISTEN_FLAGS, "advertise-address", "advertise-client-urls", "initial-advertise-peer-urls")
_OPTIONAL_VOLUME = ("extraVolumes", "etc-pki")
"""Older versions of kubeadm mount /etc/pki on each host that has it. Mounting it on the others is harmless."""
_BIND_MOUNT = "bind-mount the directory at /var/lib/etcd and use that path"
_DANGEROUS = {
    # What a pod would lose its data or its clients without → how to get rid of it before the adoption.
    ("etcd", "extraArgs", "data-dir"): _BIND_MOUNT,
    ("etcd", "extraVolumes", "etcd-data"): _BIND_MOUNT,
    ("etcd", "extraArgs", "wal-dir"): "replace each member with one that has no separate WAL directory",
    ("etcd", "extraArgs", "initial-advertise-peer-urls"): "move the member to its node's address and port 2380",
    ("kube-apiserver", "extraArgs", "secure-port"): "move the API server to port 6443",
}
_FORMER_ETCD = VersionRules(OLDEST, beyond_table=False, etcd_liveness_path="/health", etcd_startup_path="/health")
"""etcd's probes before 1.25. They stay in a cluster that was upgraded with `kubeadm upgrade --etcd-upgrade=false`."""
_SPEC_DEFAULTS = {
    "dnsPolicy": "ClusterFirst",
    "enableServiceLinks": True,
    "hostNetwork": True,
    "preemptionPolicy": "PreemptLowerPriority",
    "priorityClassName": "system-node-critical",
    "restartPolicy": "Always",
    "schedulerName": "default-scheduler",
    "securityContext": {"seccompProfile": {"type": "RuntimeDefault"}},
    "terminationGracePeriodSeconds": 30,
}
_SPEC_OTHERS = ("containers", "nodeName", "priority", "tolerations", "volumes")
_CONTAINER_DEFAULTS = {
    "imagePullPolicy": "IfNotPresent",
    "terminationMessagePath": "/dev/termination-log",
    "terminationMessagePolicy": "File",
}
_CONTAINER_OTHERS = ("args", "command", "env", "image", "name", "ports", "resizePolicy", "resources", "volumeMounts")
_TIMING = {"initialDelaySeconds": 10, "periodSeconds": 10, "successThreshold": 1, "timeoutSeconds": 15}
_PROBES = {
    "livenessProbe": _TIMING | {"failureThreshold": 8},
    "readinessProbe": _TIMING | {"failureThreshold": 3, "initialDelaySeconds": 0, "periodSeconds": 1},
    "startupProbe": _TIMING | {"failureThreshold": 24},
}
_OWN_STARTUP = {"failureThreshold": 240, "periodSeconds": 1}
"""How the startup probe differs in a manifest that Kubefort wrote."""

Settings = dict[tuple[str, str], Any]
"""(field of cluster.yaml, name of a flag, volume or variable) → value. The patch has the name ""."""


@dataclass
class Adopted:
    """A component's entry in cluster.yaml, what that entry lacks, and what prevents the adoption."""

    settings: Object = field(default_factory=dict)
    losses: list[LostSetting] = field(default_factory=list)
    blockers: list[str] = field(default_factory=list)


def adopt_component(
    name: str, section: Object, pods: Sequence[Object], cluster: Cluster, hosts: Mapping[str, str]
) -> Adopted:
    """Convert a section of the ClusterConfiguration. `hosts` maps the control-plane nodes to their addresses."""
    running = {pod["spec"]["nodeName"]: pod for pod in pods}
    addresses = list(hosts.values())
    found = Adopted()
    common = Settings()
    configured = {
        (kind, key): _for_any_host(key, value, addresses) if kind == "extraArgs" else value
        for (kind, key), value in _configured(name, section).items()
    }
    table = rules(parse(cluster.kubernetes_version))
    usual = {host: _usual(name, cluster, host, address, addresses) for host, address in hosts.items()}
    by_host = {
        host: _on_host(name, configured, running.get(host), usual[host], addresses, table, address)
        for host, address in hosts.items()
    }
    for key in dict.fromkeys(key for settings in by_host.values() for key in settings):
        having = [host for host in hosts if key in by_host[host]]
        what = " ".join(filter(None, key))
        value = by_host[having[0]][key]
        if how := _DANGEROUS.get((name, *key)):
            found.blockers.append(f"{name} on {', '.join(having)} sets {what} to {value}: {how}")
        elif all(by_host[host].get(key, ...) == value for host in (having if key == _OPTIONAL_VOLUME else hosts)):
            common[key] = value
        else:
            common |= {key: configured[key]} if key in configured else {}
            message = f"{name}: {what} is not the same on all hosts; see the manifest on {', '.join(having)}"
            found.losses.append(LostSetting(EDITS_CHECK, message, name, *key))
    for (kind, item), value in configured.items() if hosts else ():
        is_default = any(each.get(item) == value for each in usual.values())
        is_used = any((kind, item) in each for each in by_host.values())
        if kind in ("extraArgs", "extraEnvs") and not is_default and not is_used:
            message = f"{name}: {kind} {item} is in the kubeadm-config ConfigMap, but no host runs with it"
            found.losses.append(LostSetting(EDITS_CHECK, message, name, kind, item))
    for host, pod in running.items():
        if (binary := (_container(name, pod).get("command") or [""])[0]).rpartition("/")[2] != name:
            found.losses.append(LostSetting(EDITS_CHECK, f'{name} on {host} runs "{binary}" (expected {name})'))
    named = {field: {key: value for (kind, key), value in common.items() if kind == field} for field in FIELDS}
    entry = named | {"extraVolumes": list(named["extraVolumes"].values()), "patch": named["patch"].get("")}
    found.settings = {key: value for key, value in entry.items() if value}
    return found


def subnets(name: str, flag: str, section: Object, pods: Sequence[Object], configured: str) -> list[str]:
    """Return the subnets that a component really uses. A flag overrides `configured`, the field in `networking`."""
    live = [_live_flags(_container(name, pod)).get(flag) for pod in pods]
    text = next(filter(None, (*live, _configured(name, section).get(("extraArgs", flag)))), configured)
    return [each for each in _without_host_bits(text if isinstance(text, str) else text[-1]).split(",") if each]


def _for_any_host(flag: str, value: Any, addresses: Collection[str]) -> Any:
    """Replace a control-plane host's address by HOST_ADDRESS in a flag in which each host needs its own."""
    if not isinstance(value, str) or not (flag in _OWN_ADDRESS or (flag == "etcd-servers" and "," not in value)):
        return value
    hosts = "|".join(map(re.escape, addresses))
    return re.sub(rf"^({hosts})$|(?<=//)\[?({hosts})\]?(?=:\d+(,|$))", HOST_ADDRESS, value)


def _usual(name: str, cluster: Cluster, host: str, address: str, addresses: Collection[str]) -> dict[str, str]:
    defaults = default_flags(name, cluster, host, address)
    return {flag: _for_any_host(flag, value, addresses) for flag, value in defaults.items()}


def _on_host(
    name: str,
    configured: Settings,
    pod: Object | None,
    defaults: Mapping[str, str],
    addresses: Collection[str],
    table: VersionRules,
    address: str,
) -> Settings:
    """Return what differs from the defaults on one host. The pod wins if it and the configuration differ."""
    usual = {("extraArgs", flag): value for flag, value in defaults.items()}
    found = {key: value for key, value in configured.items() if usual.get(key) != value}
    if pod is None:
        return found
    container = _container(name, pod)
    live = {flag: _for_any_host(flag, value, addresses) for flag, value in _live_flags(container).items()}
    paths = {each["name"]: each.get("hostPath", {}).get("path") for each in pod["spec"].get("volumes") or ()}
    found = {
        (kind, key): value
        for (kind, key), value in found.items()
        if (kind == "extraArgs" and live.get(key) == value)
        or (kind == "extraVolumes" and paths.get(key) == value.get("hostPath"))
    }
    for flag, value in live.items():
        if defaults.get(flag) != value and not _added_by_agent(flag, value):
            found["extraArgs", flag] = value
    extra = {flag: value for (kind, flag), value in found.items() if kind == "extraArgs"}
    found |= {("extraArgs", flag): None for flag in combine(name, defaults, extra) if flag not in (*live, *extra)}
    variables, references = _environment(container.get("env") or ())
    volumes, other_volumes, other_mounts = _volumes(name, pod["spec"], container)
    probes = dict(_probes(name, container, table, address))
    patch = _patch(name, pod, _set({"env": references, "volumeMounts": other_mounts}) | probes, other_volumes)
    return found | variables | volumes | ({("patch", ""): patch} if patch else {})


def _added_by_agent(flag: str, value: object) -> bool:
    """Return whether the agent sets this flag by itself, in the versions and states that need it."""
    tables = [rules(Version(minor, 99)) for minor in range(OLDEST, NEWEST + 1)]
    by_version = [each for table in tables for each in table.etcd_flags]
    always = flag in ("initial-cluster", "initial-cluster-state")
    return always or (flag, value) in (*by_version, *API_SERVER_SHUTDOWN.items())


def _configured(name: str, section: Object) -> Settings:
    given = section.get("extraArgs") or {}
    pairs = given.items() if isinstance(given, dict) else [(each["name"], each.get("value", "")) for each in given]
    found: Settings = {("extraArgs", flag): value for flag, value in _by_name(list(pairs)).items()}
    for each in section.get("extraVolumes") or ():
        volume = {key: value for key, value in each.items() if value != ""}
        found["extraVolumes", each["name"]] = volume | {"readOnly": bool(each.get("readOnly"))}
    variables, references = _environment(section.get("extraEnvs") or ())
    patch = {"spec": {"containers": [{"name": name, "env": references}]}}
    return found | variables | ({("patch", ""): patch} if references else {})


def _by_name(pairs: Sequence[tuple[str, object]]) -> Object:
    values: dict[str, list[str]] = {}
    for flag, value in pairs:
        values.setdefault(flag, []).append(_without_host_bits(str(value)) if flag in _SUBNETS else str(value))
    return {flag: each if len(each) > 1 else each[0] for flag, each in values.items()}


def _without_host_bits(text: str) -> str:
    try:
        return ",".join(str(ipaddress.ip_network(each.strip(), strict=False)) for each in text.split(","))
    except ValueError:
        return text


def _container(name: str, pod: Object) -> Object:
    containers: list[Object] = pod["spec"]["containers"]
    return next((container for container in containers if container["name"] == name), containers[0])


def _live_flags(container: Object) -> Object:
    """Parse the forms --flag=value, --flag value and --flag."""
    pairs: list[tuple[str, object]] = []
    for word in (*(container.get("command") or ()), *(container.get("args") or ()))[1:]:
        if word.startswith("-"):
            flag, equals, value = word.lstrip("-").partition("=")
            pairs.append((flag, value if equals else "true"))
        elif pairs:
            pairs[-1] = (pairs[-1][0], word)
    return _by_name(pairs)


def _environment(variables: Sequence[Object]) -> tuple[Settings, list[Object]]:
    """Return the variables with a literal value, and the others."""
    plain = {
        ("extraEnvs", variable["name"]): variable.get("value", "")
        for variable in variables
        if not variable.get("valueFrom")
    }
    return plain, [variable for variable in variables if variable.get("valueFrom")]


def _volumes(name: str, spec: Object, container: Object) -> tuple[Settings, list[Object], list[Object]]:
    """Return the pod's extra volumes, and the volumes and mounts that only a patch can express."""
    sources = {each["name"]: each for each in spec.get("volumes") or ()}
    usual = [(each.name, each.host_path, each.mount_path, each.read_only) for each in default_volumes(name)]
    found = Settings()
    mounts = []
    expressed = set()
    for mount in container.get("volumeMounts") or ():
        key = mount["name"]
        source = sources[mount["name"]].get("hostPath")
        if source is None or key in expressed or set(mount) - {"name", "mountPath", "readOnly"}:
            mounts.append(mount)
            continue
        expressed.add(key)
        values = (key, source["path"], mount["mountPath"], bool(mount.get("readOnly")))
        if values not in usual and not key.startswith("kubefort-"):
            volume = dict(zip(("name", "hostPath", "mountPath", "readOnly"), values, strict=True))
            found["extraVolumes", key] = volume | ({"pathType": source["type"]} if source.get("type") else {})
    return found, [each for key, each in sources.items() if key not in expressed], mounts


def _patch(name: str, pod: Object, rest: Object, volumes: list[Object]) -> Object:
    """Return everything else in the pod that is neither kubeadm's default nor added by kubelet or the API server."""
    container = _container(name, pod)
    own = _changed(container, _CONTAINER_DEFAULTS, (*_CONTAINER_OTHERS, *_PROBES)) | rest
    own |= _set({"resources": _resources(name, container.get("resources") or {})})
    containers = [{"name": name, **own}] if own else []
    containers += [each for each in pod["spec"]["containers"] if each is not container]
    spec = _changed(pod["spec"], _SPEC_DEFAULTS, _SPEC_OTHERS) | {"containers": containers, "volumes": volumes}
    metadata = {
        kind: {key: value for key, value in (pod["metadata"].get(kind) or {}).items() if not _is_reserved(key)}
        for kind in ("annotations", "labels")
    }
    return _set({"metadata": _set(metadata), "spec": _set(spec)})


def _is_reserved(key: str) -> bool:
    return key in ("component", "tier") or key.partition("/")[0].endswith(("kubernetes.io", "k8s.io", "kubefort.io"))


def _resources(name: str, resources: Object) -> Object:
    usual = REQUESTS[name] | {"ephemeral-storage": "100Mi"}  # in an etcd manifest from kubeadm 1.20
    return _set(resources | {"requests": _changed(resources.get("requests") or {}, usual)})


def _probes(name: str, container: Object, table: VersionRules, address: str) -> Iterator[tuple[str, object]]:
    # A path of an older version is no edit: kubeadm's patch versions and its etcd decide when it changes.
    older = (rules(Version(minor, 0)) for minor in range(OLDEST, table.minor + 1))
    usual = [_probe_paths(name, each) for each in (table, *older, _FORMER_ETCD)]
    liveness = (container.get("livenessProbe") or {}).get("httpGet", {}).get("path")
    for kind, timing in _PROBES.items():
        if not (probe := container.get(kind)):
            if usual[0][kind] and all(each[kind] for each in usual if each["livenessProbe"] == liveness):
                yield kind, None
            continue
        if "httpGet" not in probe or not usual[0][kind]:  # the patch has the whole probe
            yield kind, {"httpGet": None, **probe}
            continue
        changed = _changed(probe, timing, ("httpGet",))
        request = probe["httpGet"]
        if kind == "startupProbe" and changed:  # Kubefort's own has other values in the remaining fields too
            changed = {} if changed == _OWN_STARTUP else {key: probe[key] for key in probe if key != "httpGet"}
        path = None if request.get("path") in (each[kind] for each in usual) else request.get("path")
        own = _set({"path": path, "httpHeaders": request.get("httpHeaders")})
        if changed := _set(changed | {"httpGet": own | _target(name, container, request, address)}):
            yield kind, changed


def _target(name: str, container: Object, request: Object, address: str) -> Object:
    """Return a probe's host, port and scheme, unless they are kubeadm's defaults or follow from the flags."""
    settings = ComponentSettings(extra_args=_live_flags(container))
    listener = health_listener(name, Cluster("", components={name: settings}), address)
    named = {each.get("name"): each["containerPort"] for each in container.get("ports") or ()}
    host = request.get("host") or address
    port = request.get("port", listener.port)
    port = named.get(port, port)
    scheme = "HTTP" if name == "etcd" else "HTTPS"
    hosts = (address, listener.host, *ANY_ADDRESS, *(() if name == "kube-apiserver" else LOOPBACKS))
    if host in hosts and port in (listener.port, PORTS[name][-1]) and request.get("scheme", scheme) == scheme:
        return {}
    # Without a host, the kubelet probes the node's own address.
    return {"host": None if host == address else host, "port": port, "scheme": request.get("scheme", scheme)}


def _probe_paths(name: str, table: VersionRules) -> dict[str, str]:
    """Return the path of each of kubeadm's probes, or "" if the component has no such probe."""
    paths = {
        "etcd": (table.etcd_liveness_path, table.etcd_readiness_path, table.etcd_startup_path),
        "kube-apiserver": ("/livez", "/readyz", "/livez"),
        "kube-controller-manager": ("/healthz", "", "/healthz"),
        "kube-scheduler": (
            table.scheduler_liveness_path,
            table.scheduler_readiness_path,
            table.scheduler_liveness_path,
        ),
    }
    return dict(zip(_PROBES, paths[name], strict=True))


def _changed(found: Object, defaults: Mapping[str, object], skipped: Sequence[str] = ()) -> Object:
    return _set({key: value for key, value in found.items() if key not in skipped and defaults.get(key) != value})


def _set(values: Object) -> Object:
    return {key: value for key, value in values.items() if value not in (None, {}, [])}
