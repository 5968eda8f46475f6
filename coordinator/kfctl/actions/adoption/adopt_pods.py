"""Read a control-plane component's settings from kubeadm's configuration and from its running pods. Does no I/O.

The pods also show manual edits and kubeadm's patches. An edit is kept if every host has it. If the hosts differ, the
operator decides, because cluster.yaml has one set of settings for all hosts.
"""

import ipaddress
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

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


class SettingKey(NamedTuple):
    """A field of a component in cluster.yaml, and the name of a flag, volume or variable in that field."""

    field: str
    name: str


Settings = dict[SettingKey, Any]

EDITS_CHECK = "ManifestEdits"
_PATCH = SettingKey("patch", "")
"""A component has only one patch, so it has no name."""

_SUBNET_FLAGS = ("cluster-cidr", "service-cluster-ip-range")
_OWN_ADDRESS_FLAGS = (*LISTEN_FLAGS, "advertise-address", "advertise-client-urls", "initial-advertise-peer-urls")
_OPTIONAL_VOLUME = SettingKey("extraVolumes", "etc-pki")
"""Older versions of kubeadm mount /etc/pki on each host that has it. Mounting it on the others is harmless."""
_BIND_MOUNT = "bind-mount the directory at /var/lib/etcd and use that path"
_DANGEROUS = {
    # Settings that Kubefort cannot keep, and without which a pod would lose its data or its clients.
    # (component, field, name) → how to remove the setting before the adoption.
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
_SPEC_FIELDS_HANDLED_ELSEWHERE = ("containers", "nodeName", "priority", "tolerations", "volumes")
_CONTAINER_DEFAULTS = {
    "imagePullPolicy": "IfNotPresent",
    "terminationMessagePath": "/dev/termination-log",
    "terminationMessagePolicy": "File",
}
_CONTAINER_FIELDS_HANDLED_ELSEWHERE = (
    "args",
    "command",
    "env",
    "image",
    "name",
    "ports",
    "resizePolicy",
    "resources",
    "volumeMounts",
)
_TIMING = {"initialDelaySeconds": 10, "periodSeconds": 10, "successThreshold": 1, "timeoutSeconds": 15}
_DEFAULT_PROBE_TIMINGS = {
    "livenessProbe": _TIMING | {"failureThreshold": 8},
    "readinessProbe": _TIMING | {"failureThreshold": 3, "initialDelaySeconds": 0, "periodSeconds": 1},
    "startupProbe": _TIMING | {"failureThreshold": 24},
}
_KUBEFORT_STARTUP_TIMING = {"failureThreshold": 240, "periodSeconds": 1}
"""How the startup probe differs in a manifest that Kubefort wrote."""


@dataclass
class AdoptedComponent:
    """A component's entry in cluster.yaml, what that entry lacks, and what prevents the adoption."""

    settings: Object = field(default_factory=dict)
    losses: list[LostSetting] = field(default_factory=list)
    blockers: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class _ComponentOnHost:
    """What is needed to tell the edits in a component's pod from its defaults, on the host at `address`."""

    name: str
    address: str
    control_plane_addresses: Sequence[str]
    default_flags: Mapping[str, str]
    version_rules: VersionRules


def adopt_component(
    name: str, section: Object, pods: Sequence[Object], cluster: Cluster, hosts: Mapping[str, str]
) -> AdoptedComponent:
    """Convert a section of the ClusterConfiguration. `hosts` maps the control-plane nodes to their addresses."""
    pods_by_host = {pod["spec"]["nodeName"]: pod for pod in pods}
    addresses = list(hosts.values())
    configured = _configured_settings(name, section)
    for key, value in configured.items():
        if key.field == "extraArgs":
            configured[key] = _with_address_placeholder(key.name, value, addresses)

    version_rules = rules(parse(cluster.kubernetes_version))
    defaults_by_host: dict[str, dict[str, str]] = {}
    settings_by_host: dict[str, Settings] = {}
    for host, address in hosts.items():
        defaults = _with_address_placeholders(default_flags(name, cluster, host, address), addresses)
        component = _ComponentOnHost(name, address, addresses, defaults, version_rules)
        defaults_by_host[host] = defaults
        settings_by_host[host] = _settings_on_host(component, configured, pods_by_host.get(host))

    adopted = _merge_hosts(name, configured, settings_by_host)
    if hosts:
        adopted.losses += _unused_settings(name, configured, settings_by_host, defaults_by_host)
    adopted.losses += _unexpected_binaries(name, pods_by_host)
    return adopted


def _merge_hosts(name: str, configured: Settings, settings_by_host: Mapping[str, Settings]) -> AdoptedComponent:
    """Keep each setting that is the same on all hosts. Any other is a loss, and a dangerous one is a blocker."""
    hosts_by_key: dict[SettingKey, list[str]] = {}
    for host, settings in settings_by_host.items():
        for key in settings:
            hosts_by_key.setdefault(key, []).append(host)

    adopted = AdoptedComponent()
    kept: Settings = {}
    for key, hosts in hosts_by_key.items():
        setting = f"{key.field} {key.name}" if key.name else key.field
        value = settings_by_host[hosts[0]][key]
        has_one_value = all(settings_by_host[host][key] == value for host in hosts)
        is_on_all_hosts = len(hosts) == len(settings_by_host)
        if remedy := _DANGEROUS.get((name, key.field, key.name)):
            adopted.blockers.append(f"{name} on {', '.join(hosts)} sets {setting} to {value}: {remedy}")
        elif has_one_value and (is_on_all_hosts or key == _OPTIONAL_VOLUME):
            kept[key] = value
        else:
            # The hosts disagree, so fall back to the value in kubeadm's configuration, if it has one.
            if key in configured:
                kept[key] = configured[key]
            message = f"{name}: {setting} is not the same on all hosts; see the manifest on {', '.join(hosts)}"
            adopted.losses.append(LostSetting(EDITS_CHECK, message, name, key.field, key.name))
    adopted.settings = _cluster_file_entry(kept)
    return adopted


def _unused_settings(
    name: str,
    configured: Settings,
    settings_by_host: Mapping[str, Settings],
    defaults_by_host: Mapping[str, Mapping[str, str]],
) -> Iterator[LostSetting]:
    """Yield the flags and variables in kubeadm's configuration that no host runs with."""
    for key, value in configured.items():
        is_default = any(defaults.get(key.name) == value for defaults in defaults_by_host.values())
        is_used = any(key in settings for settings in settings_by_host.values())
        if key.field in ("extraArgs", "extraEnvs") and not is_default and not is_used:
            message = f"{name}: {key.field} {key.name} is in the kubeadm-config ConfigMap, but no host runs with it"
            yield LostSetting(EDITS_CHECK, message, name, key.field, key.name)


def _unexpected_binaries(name: str, pods_by_host: Mapping[str, Object]) -> Iterator[LostSetting]:
    """Yield a loss for each pod whose command is not the component's own binary."""
    for host, pod in pods_by_host.items():
        command = _main_container(name, pod).get("command")
        binary = command[0] if command else ""
        if binary.rpartition("/")[2] != name:
            yield LostSetting(EDITS_CHECK, f'{name} on {host} runs "{binary}" (expected {name})')


def _cluster_file_entry(settings: Settings) -> Object:
    """Convert settings to a component's entry in cluster.yaml, without empty fields."""
    entry = {
        "extraArgs": _values_in_field(settings, "extraArgs"),
        "extraVolumes": list(_values_in_field(settings, "extraVolumes").values()),
        "extraEnvs": _values_in_field(settings, "extraEnvs"),
        "patch": settings.get(_PATCH),
    }
    return _non_empty(entry)


def _values_in_field(settings: Settings, field_name: str) -> Object:
    return {key.name: value for key, value in settings.items() if key.field == field_name}


def subnets(name: str, flag: str, section: Object, pods: Sequence[Object], configured: str) -> list[str]:
    """Return the subnets that a component really uses. A flag overrides `configured`, the field in `networking`."""
    flag_values = [_live_flags(_main_container(name, pod)).get(flag) for pod in pods]
    flag_values.append(_configured_settings(name, section).get(SettingKey("extraArgs", flag)))
    given_values = [value for value in flag_values if value]
    value = given_values[0] if given_values else configured
    text = value if isinstance(value, str) else value[-1]  # a repeated flag has a list of values
    return [subnet for subnet in _without_host_bits(text).split(",") if subnet]


def _with_address_placeholder(flag: str, value: Any, addresses: Collection[str]) -> Any:
    """Replace a control-plane host's address by HOST_ADDRESS in a flag in which each host needs its own."""
    if not isinstance(value, str):
        return value
    is_single_etcd_server = flag == "etcd-servers" and "," not in value
    if flag not in _OWN_ADDRESS_FLAGS and not is_single_etcd_server:
        return value
    any_address = "|".join(map(re.escape, addresses))
    whole_value = rf"^({any_address})$"
    host_of_url = rf"(?<=//)\[?({any_address})\]?(?=:\d+(,|$))"
    return re.sub(f"{whole_value}|{host_of_url}", HOST_ADDRESS, value)


def _with_address_placeholders(flags: Mapping[str, Any], addresses: Collection[str]) -> dict[str, Any]:
    return {flag: _with_address_placeholder(flag, value, addresses) for flag, value in flags.items()}


def _settings_on_host(component: _ComponentOnHost, configured: Settings, pod: Object | None) -> Settings:
    """Return what differs from the defaults on one host. The pod wins if it and the configuration differ."""
    defaults = component.default_flags
    default_settings = {SettingKey("extraArgs", flag): value for flag, value in defaults.items()}
    non_default = {key: value for key, value in configured.items() if default_settings.get(key) != value}
    if pod is None:
        return non_default

    container = _main_container(component.name, pod)
    live_flags = _with_address_placeholders(_live_flags(container), component.control_plane_addresses)
    settings = _confirmed_by_pod(non_default, pod, live_flags)
    for flag, value in live_flags.items():
        if defaults.get(flag) != value and not _is_added_by_agent(flag, value):
            settings[SettingKey("extraArgs", flag)] = value
    # The value None removes a flag that Kubefort would set, but that the pod does not have.
    extra_flags = _values_in_field(settings, "extraArgs")
    planned_flags = combine(component.name, defaults, extra_flags)
    for flag in planned_flags:
        if flag not in live_flags and flag not in extra_flags:
            settings[SettingKey("extraArgs", flag)] = None

    variables, references = _split_environment(container.get("env") or ())
    volumes = _split_volumes(component.name, pod["spec"], container)
    settings |= variables
    settings |= volumes.extra_volumes
    container_edits = _non_empty({"env": references, "volumeMounts": volumes.mounts_for_patch})
    container_edits |= _probe_edits(component, container)
    if patch := _build_patch(component.name, pod, container_edits, volumes.volumes_for_patch):
        settings[_PATCH] = patch
    return settings


def _confirmed_by_pod(settings: Settings, pod: Object, live_flags: Object) -> Settings:
    """Return those of the configured flags and volumes that the pod really has."""
    volumes = pod["spec"].get("volumes") or ()
    host_paths = {volume["name"]: volume.get("hostPath", {}).get("path") for volume in volumes}
    # After a hand-back, kubeadm-config has the mounts of `files` under other names than the pod.
    kubefort_paths = [path for name, path in host_paths.items() if name.startswith("kubefort-")]
    confirmed: Settings = {}
    for key, value in settings.items():
        is_live_flag = key.field == "extraArgs" and live_flags.get(key.name) == value
        live_paths = (host_paths.get(key.name), *kubefort_paths)
        is_live_volume = key.field == "extraVolumes" and value.get("hostPath") in live_paths
        if is_live_flag or is_live_volume:
            confirmed[key] = value
    return confirmed


def _is_added_by_agent(flag: str, value: object) -> bool:
    """Return whether the agent sets this flag by itself, in the versions and states that need it."""
    if flag in ("initial-cluster", "initial-cluster-state"):
        return True
    agent_flags: list[tuple[str, object]] = list(API_SERVER_SHUTDOWN.items())
    for minor in range(OLDEST, NEWEST + 1):
        newest_patch = Version(minor, 99)
        agent_flags += rules(newest_patch).etcd_flags
    return (flag, value) in agent_flags


def _configured_settings(name: str, section: Object) -> Settings:
    """Return the settings in a component's section of the ClusterConfiguration."""
    extra_args = section.get("extraArgs") or {}
    if isinstance(extra_args, dict):  # v1beta3
        pairs = list(extra_args.items())
    else:  # v1beta4
        pairs = [(argument["name"], argument.get("value", "")) for argument in extra_args]
    settings: Settings = {SettingKey("extraArgs", flag): value for flag, value in _flags_by_name(pairs).items()}
    for volume in section.get("extraVolumes") or ():
        fields = {key: value for key, value in volume.items() if value != ""}
        fields["readOnly"] = bool(volume.get("readOnly"))
        settings[SettingKey("extraVolumes", volume["name"])] = fields
    variables, references = _split_environment(section.get("extraEnvs") or ())
    settings |= variables
    if references:
        settings[_PATCH] = {"spec": {"containers": [{"name": name, "env": references}]}}
    return settings


def _flags_by_name(pairs: Sequence[tuple[str, object]]) -> Object:
    """Map each flag to its value or, if the flag is repeated, to a list of its values."""
    values_by_flag: dict[str, list[str]] = {}
    for flag, value in pairs:
        text = _without_host_bits(str(value)) if flag in _SUBNET_FLAGS else str(value)
        values_by_flag.setdefault(flag, []).append(text)
    return {flag: values if len(values) > 1 else values[0] for flag, values in values_by_flag.items()}


def _without_host_bits(text: str) -> str:
    try:
        return ",".join(str(ipaddress.ip_network(subnet.strip(), strict=False)) for subnet in text.split(","))
    except ValueError:
        return text


def _main_container(name: str, pod: Object) -> Object:
    """Return the container that is named after the component, or else the first."""
    containers: list[Object] = pod["spec"]["containers"]
    for container in containers:
        if container["name"] == name:
            return container
    return containers[0]


def _live_flags(container: Object) -> Object:
    """Parse the forms --flag=value, --flag value and --flag."""
    pairs: list[tuple[str, object]] = []
    command_line = [*(container.get("command") or ()), *(container.get("args") or ())]
    for word in command_line[1:]:
        if word.startswith("-"):
            flag, equals, value = word.lstrip("-").partition("=")
            pairs.append((flag, value if equals else "true"))
        elif pairs:
            previous_flag, _ = pairs.pop()
            pairs.append((previous_flag, word))
    return _flags_by_name(pairs)


def _split_environment(variables: Sequence[Object]) -> tuple[Settings, list[Object]]:
    """Return the variables with a literal value, and those with `valueFrom`, which only a patch can express."""
    literals: Settings = {}
    references = []
    for variable in variables:
        if variable.get("valueFrom"):
            references.append(variable)
        else:
            literals[SettingKey("extraEnvs", variable["name"])] = variable.get("value", "")
    return literals, references


class _PodVolumes(NamedTuple):
    """A pod's volumes other than the default ones: those that extraVolumes can express, and the rest."""

    extra_volumes: Settings
    volumes_for_patch: list[Object]
    mounts_for_patch: list[Object]


def _split_volumes(name: str, spec: Object, container: Object) -> _PodVolumes:
    """Divide a pod's volumes between extraVolumes and a patch, and leave out those that Kubefort mounts anyway.

    extraVolumes can express one plain mount of each host path. Any other mount or volume needs the patch.
    """
    volumes_by_name = {volume["name"]: volume for volume in spec.get("volumes") or ()}
    defaults = [
        {
            "name": volume.name,
            "hostPath": volume.host_path,
            "mountPath": volume.mount_path,
            "readOnly": volume.read_only,
        }
        for volume in default_volumes(name)
    ]
    extra_volumes: Settings = {}
    mounts_for_patch = []
    names_without_patch = set()
    for mount in container.get("volumeMounts") or ():
        volume_name = mount["name"]
        host_path = volumes_by_name[volume_name].get("hostPath")
        is_plain_mount = set(mount) <= {"name", "mountPath", "readOnly"}
        is_second_mount = volume_name in names_without_patch
        if host_path is None or is_second_mount or not is_plain_mount:
            mounts_for_patch.append(mount)
            continue
        names_without_patch.add(volume_name)
        entry = {
            "name": volume_name,
            "hostPath": host_path["path"],
            "mountPath": mount["mountPath"],
            "readOnly": bool(mount.get("readOnly")),
        }
        is_mounted_by_kubefort = entry in defaults or volume_name.startswith("kubefort-")
        if is_mounted_by_kubefort:
            continue
        if host_path.get("type"):
            entry["pathType"] = host_path["type"]
        extra_volumes[SettingKey("extraVolumes", volume_name)] = entry
    volumes_for_patch = [volume for volume in volumes_by_name.values() if volume["name"] not in names_without_patch]
    return _PodVolumes(extra_volumes, volumes_for_patch, mounts_for_patch)


def _build_patch(name: str, pod: Object, container_edits: Object, volumes: list[Object]) -> Object:
    """Return a patch with `container_edits`, `volumes` and all other edits in the pod. It is empty if there are none.

    Whatever is kubeadm's default, or is added by the kubelet or the API server, is no edit.
    """
    container = _main_container(name, pod)
    skipped_fields = (*_CONTAINER_FIELDS_HANDLED_ELSEWHERE, *_DEFAULT_PROBE_TIMINGS)
    container_patch = _non_default_fields(container, _CONTAINER_DEFAULTS, skipped_fields) | container_edits
    if resources := _non_default_resources(name, container.get("resources") or {}):
        container_patch["resources"] = resources
    containers = [{"name": name, **container_patch}] if container_patch else []
    containers += [sidecar for sidecar in pod["spec"]["containers"] if sidecar is not container]

    spec = _non_default_fields(pod["spec"], _SPEC_DEFAULTS, _SPEC_FIELDS_HANDLED_ELSEWHERE)
    spec["containers"] = containers
    spec["volumes"] = volumes
    metadata = {}
    for kind in ("annotations", "labels"):
        entries = pod["metadata"].get(kind) or {}
        metadata[kind] = {key: value for key, value in entries.items() if not _is_reserved(key)}
    return _non_empty({"metadata": _non_empty(metadata), "spec": _non_empty(spec)})


def _is_reserved(key: str) -> bool:
    """Return whether a label or an annotation belongs to Kubernetes, kubeadm or Kubefort."""
    return key in ("component", "tier") or key.partition("/")[0].endswith(("kubernetes.io", "k8s.io", "kubefort.io"))


def _non_default_resources(name: str, resources: Object) -> Object:
    default_requests = REQUESTS[name] | {"ephemeral-storage": "100Mi"}  # in an etcd manifest from kubeadm 1.20
    return _non_empty(resources | {"requests": _non_default_fields(resources.get("requests") or {}, default_requests)})


def _probe_edits(component: _ComponentOnHost, container: Object) -> Object:
    """Return the patch for each edited probe. The value None removes a probe that kubeadm would have written.

    The result is by kind of probe, such as "livenessProbe". In `paths_by_version`, each entry maps these kinds to
    the HTTP paths that one version of kubeadm writes. A kind has no path if that version writes no such probe.
    """
    # A path of an older version is no edit: kubeadm's patch versions and its etcd decide when it changes.
    older_rules = [rules(Version(minor, 0)) for minor in range(OLDEST, component.version_rules.minor + 1)]
    current_paths = _probe_paths(component.name, component.version_rules)
    older_paths = [_probe_paths(component.name, table) for table in (*older_rules, _FORMER_ETCD)]
    paths_by_version = [current_paths, *older_paths]

    # The path of the liveness probe shows which versions of kubeadm can have written the manifest.
    liveness_path = (container.get("livenessProbe") or {}).get("httpGet", {}).get("path")
    paths_of_possible_writers = [paths for paths in paths_by_version if paths["livenessProbe"] == liveness_path]

    edits: Object = {}
    for kind in _DEFAULT_PROBE_TIMINGS:
        probe = container.get(kind)
        has_default = bool(current_paths[kind])
        if not probe:
            # The operator has removed the probe only if every version that can have written the manifest has one.
            if has_default and all(paths[kind] for paths in paths_of_possible_writers):
                edits[kind] = None
        elif "httpGet" not in probe or not has_default:  # the patch must have the whole probe
            # None removes the default httpGet, unless the probe has its own.
            edits[kind] = {"httpGet": None, **probe}
        else:
            default_paths = [paths[kind] for paths in paths_by_version]
            if changes := _http_probe_changes(component, container, kind, default_paths):
                edits[kind] = changes
    return edits


def _http_probe_changes(
    component: _ComponentOnHost, container: Object, kind: str, default_paths: Sequence[str | None]
) -> Object:
    """Return the fields in which the container's HTTP probe of this kind differs from kubeadm's."""
    probe = container[kind]
    timing = _non_default_fields(probe, _DEFAULT_PROBE_TIMINGS[kind], skipped=("httpGet",))
    if kind == "startupProbe" and timing == _KUBEFORT_STARTUP_TIMING:
        # Kubefort sets this timing anyway, so it needs no patch.
        timing = {}
    elif kind == "startupProbe" and timing:
        # Kubefort's startup probe differs from kubeadm's, so the patch must also have the fields that were not edited.
        timing = {key: value for key, value in probe.items() if key != "httpGet"}
    request = probe["httpGet"]
    edited_path = None if request.get("path") in default_paths else request.get("path")
    request_changes = _non_empty({"path": edited_path, "httpHeaders": request.get("httpHeaders")})
    request_changes |= _probe_target(component.name, container, request, component.address)
    return _non_empty(timing | {"httpGet": request_changes})


def _probe_target(name: str, container: Object, request: Object, address: str) -> Object:
    """Return a probe's host, port and scheme, unless they are kubeadm's defaults or follow from the flags."""
    settings = ComponentSettings(extra_args=_live_flags(container))
    listener = health_listener(name, Cluster("", components={name: settings}), address)
    default_scheme = "HTTP" if name == "etcd" else "HTTPS"
    default_hosts = [address, listener.host, *ANY_ADDRESS]
    if name != "kube-apiserver":
        default_hosts += LOOPBACKS
    # Only etcd has several ports. The last is its metrics port, which serves the health checks.
    default_ports = (listener.port, PORTS[name][-1])

    ports_by_name = {port.get("name"): port["containerPort"] for port in container.get("ports") or ()}
    port_name_or_number = request.get("port", listener.port)
    port = ports_by_name.get(port_name_or_number, port_name_or_number)
    host = request.get("host") or address
    scheme = request.get("scheme", default_scheme)
    if host in default_hosts and port in default_ports and scheme == default_scheme:
        return {}
    # Without a host, the kubelet probes the node's own address.
    return {"host": None if host == address else host, "port": port, "scheme": scheme}


def _probe_paths(name: str, table: VersionRules) -> dict[str, str | None]:
    """Return the path of each of kubeadm's probes, or None if the component has no such probe."""
    # Component → the paths of its liveness, readiness and startup probes.
    paths = {
        "etcd": (table.etcd_liveness_path, table.etcd_readiness_path, table.etcd_startup_path),
        "kube-apiserver": ("/livez", "/readyz", "/livez"),
        "kube-controller-manager": ("/healthz", None, "/healthz"),
        "kube-scheduler": (
            table.scheduler_liveness_path,
            table.scheduler_readiness_path,
            table.scheduler_liveness_path,
        ),
    }
    liveness, readiness, startup = paths[name]
    return {"livenessProbe": liveness, "readinessProbe": readiness or None, "startupProbe": startup}


def _non_default_fields(fields: Object, defaults: Mapping[str, object], skipped: Sequence[str] = ()) -> Object:
    return _non_empty(
        {key: value for key, value in fields.items() if key not in skipped and defaults.get(key) != value}
    )


def _non_empty(values: Object) -> Object:
    return {key: value for key, value in values.items() if value not in (None, {}, [])}
