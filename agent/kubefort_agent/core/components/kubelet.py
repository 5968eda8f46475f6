"""kubelet: its configuration, flags and unit (cmd/kubeadm/app/phases/kubelet, componentconfigs/kubelet.go).

kubelet always runs as a systemd service, because it starts the static pods.
"""

import hashlib
import json
import shlex
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path

from kubefort.config import kubectl_yaml
from kubefort.disks import guard
from kubefort.kubeadm import hardening
from kubefort.kubeadm import kubelet as settings
from kubefort.kubeadm.addresses import endpoint, local_api, node_api
from kubefort.kubeadm.certificates import KUBELET_SERVING, KUBELET_SERVING_CRT, certificate
from kubefort.kubeadm.node_pools import POOL_LABEL
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.settings.cluster import FlagValue, Taint, arguments, flag_values
from kubefort.model.settings.defaults import KUBELET_FLAGS_ARE_ESCAPED, SPECIAL_TO_SYSTEMD
from kubefort.model.versions import ROLE_KEY
from kubefort.system.paths import KUBELET, KUBERNETES, MANIFESTS, PKI

from kubefort_agent.core.components.component import Context
from kubefort_agent.core.resources import resolv_conf
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.certificate import CertificateFiles
from kubefort_agent.core.resources.directory import Directory
from kubefort_agent.core.resources.file import File
from kubefort_agent.core.resources.kubeconfig import Kubeconfig
from kubefort_agent.core.resources.kubelet_files import KubeletStateFiles
from kubefort_agent.core.resources.shutdown_delay import ShutdownDelay
from kubefort_agent.core.resources.sysctl import Sysctl
from kubefort_agent.core.resources.unit import KubeletUnit
from kubefort_agent.system.kubelet.own_flags import FLAGS_FILE as FLAGS_FILE
from kubefort_agent.system.kubelet.own_flags import UNIT as UNIT

KUBELET_CONFIG = KUBELET / "config.yaml"
INSTANCE_CONFIG = KUBELET / "instance-config.yaml"
KUBEADM_DROP_IN = Path("/etc/systemd/system/kubelet.service.d/10-kubeadm.conf")
"""An empty file here masks the drop-in in /usr/lib from the pkgs.k8s.io packages, which starts their kubelet binary."""

DEFAULTS = {"el": "/etc/sysconfig/kubelet", "suse": "/etc/sysconfig/kubelet"}

# kubeadm's unit waits for network-online.target, which delays static pods by minutes if the switch or DHCP is down.
_UNIT = """\
[Unit]
Description=kubelet: The Kubernetes Node Agent
Documentation=https://kubernetes.io/docs/
After=network.target containerd.service
StartLimitIntervalSec=0

[Service]
Environment="KUBELET_KUBECONFIG_ARGS=--kubeconfig={kubeconfig}"
Environment="KUBELET_CONFIG_ARGS=--config={config}"
EnvironmentFile=-{flags}
EnvironmentFile=-{defaults}
{guard}
ExecStart=/usr/local/bin/kubelet $KUBELET_KUBECONFIG_ARGS $KUBELET_CONFIG_ARGS $KUBELET_KUBEADM_ARGS $KUBELET_EXTRA_ARGS
Restart=always
RestartSec=1
{accounting}
[Install]
WantedBy=multi-user.target
"""

_KEEP_BLKIO = "IOAccounting=yes\n"
"""On cgroup v1, systemd empties a controller's whole tree when the last unit that asks for it goes, and `kubectl exec`
then fails in every pod. The agent's unit asks for blkio, and its package can be removed while pods keep running."""


def runtime_endpoint(context: Context) -> str:
    return f"unix://{context.facts.containerd_socket}"


def configuration(context: Context) -> dict[str, object]:
    """Return the KubeletConfiguration, without the zero values that kubeadm's marshaller writes."""
    cluster = context.spec.cluster
    facts = context.facts
    rules = context.rules
    config: dict[str, object] = {
        "cgroupDriver": facts.cgroup_driver,
        "resolvConf": str(resolv_conf.PATH),
        "rotateCertificates": "kubernetes" not in cluster.external_cas,
        **settings.reserved(cluster, facts.cpus, facts.memory),
    }
    if settings.gets_serving_certificate(cluster):
        config["tlsCertFile"] = str(KUBELET_SERVING_CRT)
        config["tlsPrivateKeyFile"] = str(KUBELET_SERVING_CRT.with_suffix(".key"))
    if rules.runtime_endpoint_in_config:
        config["containerRuntimeEndpoint"] = runtime_endpoint(context)
    if rules.fail_cgroup_v1 and facts.cgroup_version == 1:
        config["failCgroupV1"] = False
    return settings.configuration(cluster, config)


def flags(context: Context) -> dict[str, FlagValue]:
    """Return kubelet's flags: the settings that this version's configuration file cannot hold."""
    node = context.spec.node
    rules = context.rules
    node_ips = [address for address in (node.address, node.second_address) if address]
    defaults = {"hostname-override": node.name, "node-ip": ",".join(node_ips)}
    if not rules.runtime_endpoint_in_config:
        defaults["container-runtime-endpoint"] = runtime_endpoint(context)
    if rules.pod_infra_image_flag:
        defaults["pod-infra-container-image"] = context.image("pause")
    taints = _taints(context)
    if taints:
        defaults["register-with-taints"] = _taints_flag(taints)
    combined = {**defaults, **context.spec.cluster.component("kubelet").extra_args}
    if node.registration_labels:
        labels = [f"{key}={value}" for key, value in sorted(node.registration_labels.items())]
        operators_labels = filter(None, flag_values(combined.get("node-labels")))
        combined["node-labels"] = ",".join((*operators_labels, *labels))
    is_in_pool = POOL_LABEL in node.registration_labels
    if is_in_pool and taints:
        # The operator's flag must not let the node register without the taints of its pool.
        combined["register-with-taints"] = _taints_flag(taints, flag_values(combined["register-with-taints"]))
    return combined


def _taints_flag(taints: tuple[Taint, ...], operators_values: tuple[str, ...] = ()) -> str:
    """Return the value of --register-with-taints, with the taints from the operator's own values of that flag.

    The API server rejects two taints with the same key and effect, so the operator's replaces the other.
    """
    entries = [f"{taint.key}={taint.value}:{taint.effect}" for taint in taints]
    for value in operators_values:
        entries += filter(None, value.split(","))
    by_key_and_effect = {}
    for entry in entries:
        key_and_value, _, effect = entry.partition(":")
        key = key_and_value.partition("=")[0]
        by_key_and_effect[key, effect] = entry
    return ",".join(by_key_and_effect.values())


def _taints(context: Context) -> tuple[Taint, ...]:
    """Return the taints to register with, so that no pod is scheduled before the coordinator sets them."""
    is_reserved = context.spec.is_control_plane and not context.spec.cluster.control_plane_workloads
    role = (Taint(ROLE_KEY, "NoSchedule"),) if is_reserved else ()
    return (*role, *context.spec.node.taints)


def api_server(context: Context) -> str:
    """Return the URL of the API server that this host's kubelet uses: the local one or the cluster endpoint.

    A joining control-plane host registers through the endpoint, because its own API server does not run yet.
    """
    spec = context.spec
    if not spec.is_control_plane:
        return node_api(spec.cluster, endpoint(spec.cluster, spec.node, spec.peers))
    if spec.etcd is not None:
        # A host that founds the cluster has no other API server to use.
        can_use_own_server = spec.etcd.initial_cluster_state == "new"
    else:
        can_use_own_server = spec.serves_api
    has_joined = spec.reaches("node")
    if can_use_own_server or has_joined:
        return local_api(spec.node)
    return f"https://{endpoint(spec.cluster, spec.node, spec.peers)}"


def kubelet(context: Context) -> tuple[Resource, ...]:
    """Return kubelet's certificate, kubeconfig, configuration and unit, in this order."""
    spec = context.spec
    client_cert = certificate("kubelet", spec.cluster, spec.node, spec.peers)
    if client_cert is None:
        raise AssertionError("every host has a certificate for kubelet")
    serving_cert = certificate(KUBELET_SERVING, spec.cluster, spec.node, spec.peers)
    algorithm = spec.cluster.key_algorithm
    server = api_server(context)
    config = document(configuration(context))
    flags_file = _flags_file(context)
    chosen = settings.chosen(spec.cluster)
    mode = hardening.file_mode(spec.cluster)

    resources: list[Resource] = [Directory(MANIFESTS, 0o755), CertificateFiles(client_cert, algorithm)]
    if serving_cert is not None:
        resources.append(CertificateFiles(replace(serving_cert, issued_after=spec.renew_before), algorithm))
    resources.append(Kubeconfig(client_cert, algorithm, server, spec.cluster.name, PKI / "ca.crt"))
    resources += _host_settings(context)
    resources.append(File(KUBELET_CONFIG, config, mode, unit=UNIT))
    if context.rules.runtime_endpoint_in_config:
        resources.append(File(INSTANCE_CONFIG, document({"containerRuntimeEndpoint": runtime_endpoint(context)})))
    resources += [
        File(FLAGS_FILE, flags_file, unit=UNIT),
        File(KUBEADM_DROP_IN, b"", mode, unit=UNIT),
        KubeletStateFiles(chosen.get("cpuManagerPolicy"), chosen.get("memoryManagerPolicy")),
        KubeletUnit(
            UNIT,
            unit(context),
            restart_on=_restart_triggers(context, settings_digest=digest(config, flags_file, server.encode())),
            read_at_start=(KUBELET_SERVING_CRT,) if serving_cert else (),  # only kubelet 1.32 and newer reloads it
            mode=mode,
        ),
    ]
    return tuple(resources)


def _flags_file(context: Context) -> bytes:
    """Return the content of the environment file that gives kubelet its flags."""
    words = [f"--{flag}={value}" for flag, value in arguments(flags(context))]
    if context.spec.defaults_version >= KUBELET_FLAGS_ARE_ESCAPED:
        # systemd splits $KUBELET_KUBEADM_ARGS into words, and takes any character after a backslash as it is.
        words = [SPECIAL_TO_SYSTEMD.sub(r"\\\g<0>", word) for word in words]
    command_line = " ".join(words)
    return f"KUBELET_KUBEADM_ARGS={json.dumps(command_line, ensure_ascii=False)}\n".encode()


def _restart_triggers(context: Context, settings_digest: str) -> tuple[str, ...]:
    """Return the values whose change restarts kubelet."""
    spec = context.spec
    binaries = [artifact for artifact in spec.artifacts if artifact.kind == "binary" and artifact.name == "kubelet"]
    binary_digest = binaries[0].sha256 if binaries else ""
    triggers = [settings_digest, binary_digest]
    # kubelet creates mirror pods as soon as an API server responds. The cluster's first API server rejects them until
    # its priority classes exist, and kubelet would retry only a minute later, so restart kubelet once more.
    # On every host, the restart also ends the backoff of kubelet's watches, which began without an API server.
    if spec.reaches("node"):
        triggers.append("node")
    triggers += context.restarted("kubelet")
    return tuple(triggers)


def unit(context: Context) -> str:
    """Return the unit file: kubelet.service merged with kubeadm's drop-in 10-kubeadm.conf."""
    return _UNIT.format(
        kubeconfig=shlex.quote(str(KUBERNETES / "kubelet.conf")),
        config=KUBELET_CONFIG,
        guard=guard("kubelet"),
        flags=FLAGS_FILE,
        defaults=DEFAULTS.get(context.facts.os_family, "/etc/default/kubelet"),
        accounting=_KEEP_BLKIO if context.facts.cgroup_version == 1 else "",
    )


def _host_settings(context: Context) -> Iterator[Resource]:
    """Yield what kubelet's configuration requires of the host."""
    cluster = context.spec.cluster
    chosen = settings.chosen(cluster)
    if "resolvConf" not in chosen:
        yield pod_resolv_conf(context.spec)
    if delay := settings.shutdown_seconds(cluster):
        yield ShutdownDelay(delay)
    if chosen.get("protectKernelDefaults"):
        yield from (Sysctl(name, value) for name, value in settings.KERNEL_DEFAULTS.items())


def pod_resolv_conf(spec: NodeSpec) -> resolv_conf.PodResolvConf:
    cluster_dns = tuple(server for server in settings.dns_servers(spec.cluster) if server)
    families = tuple(6 if ":" in subnet else 4 for subnet in spec.cluster.pod_subnets)
    return resolv_conf.PodResolvConf(spec.node.address, cluster_dns, families)


def document(content: Mapping[str, object]) -> bytes:
    """Serialize to YAML with sorted keys, as kubeadm does."""
    return kubectl_yaml.dump(dict(content)).encode()


def digest(*contents: bytes) -> str:
    return hashlib.sha256(b"\0".join(contents)).hexdigest()
