"""Convert the nodes and configuration (v1beta3 or v1beta4) of a kubeadm cluster to cluster.yaml. Does no I/O."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import msgspec
from kubefort.config import kubectl_yaml
from kubefort.errors import Refused
from kubefort.kubeadm import adopted, kubelet
from kubefort.kubeadm.addresses import API_PORT, host_port, split_endpoint
from kubefort.kubeadm.certificates import CA_FILES, certificate
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS, PROXY
from kubefort.kubeadm.proxy import proxy_configuration
from kubefort.model.document import Object
from kubefort.model.hosts.spec import Node
from kubefort.model.settings.cluster import CONTROL_PLANE, WORKER, CAName, Cluster, ProvidedCA
from kubefort.model.versions import FORMER_ROLE_KEY, OLDEST, ROLE_KEY, not_supported, parse

from kfctl.actions.adoption import adopt_fields
from kfctl.actions.adoption.adopt_fields import LostSetting
from kfctl.actions.adoption.adopt_pods import EDITS_CHECK, AdoptedComponent, adopt_component, subnets

_SECTIONS = {
    "kube-apiserver": "apiServer",
    "kube-controller-manager": "controllerManager",
    "kube-scheduler": "scheduler",
}
_ENDPOINT_ANNOTATION = "kubeadm.kubernetes.io/kube-apiserver.advertise-address.endpoint"
_PROXY_WORKLOAD = f"DaemonSet/{PROXY}"
_DNS_WORKLOAD = "Deployment/coredns"
ADDONS = (_PROXY_WORKLOAD, _DNS_WORKLOAD)
NO_PROXY = {"mode": "none"}


@dataclass(frozen=True)
class KubeadmState:
    """ConfigMaps of kube-system (name → data), Nodes, the API servers' Pods, and the files in /etc/kubernetes/pki."""

    maps: Mapping[str, Mapping[str, str]]
    nodes: Sequence[Object]
    api_servers: Sequence[Object]
    files: Collection[str]
    addons: Collection[str] = ADDONS
    pods: Sequence[Object] = ()
    """The mirror pods of all control-plane components."""
    addon_objects: Sequence[Object] = ()
    """The workloads in `addons`, and CoreDNS's Service and ClusterRole."""
    served: Mapping[tuple[str, str], Sequence[str]] = field(default_factory=dict)
    """(node, name of a certificate) → the names and addresses in the certificate that the node serves."""

    def pods_of(self, component: str) -> list[Object]:
        return [pod for pod in self.pods if pod["metadata"]["name"] == f"{component}-{pod['spec']['nodeName']}"]

    @property
    def founders(self) -> tuple[str, ...]:
        """The nodes whose etcd founds a new cluster if it starts without data."""
        commands_by_node = {}
        for pod in self.pods_of("etcd"):
            commands_by_node[pod["spec"]["nodeName"]] = pod["spec"]["containers"][0].get("command", ())
        joins_a_cluster = "--initial-cluster-state=existing"
        return tuple(node for node, command in commands_by_node.items() if joins_a_cluster not in command)

    def document(self, name: str, key: str) -> Object:
        """Parse the YAML under `key` in a ConfigMap. Raises Refused if it is missing or invalid."""
        try:
            return dict(kubectl_yaml.documents(self.maps[name][key])[0])
        except (LookupError, TypeError, ValueError) as error:
            raise Refused(
                f"cannot read {key} from ConfigMap kube-system/{name}",
                "check that the cluster was created by kubeadm; no other can be adopted",
            ) from error

    @property
    def cluster(self) -> Object:
        return self.document("kubeadm-config", "ClusterConfiguration")

    @property
    def kubelet(self) -> Object:
        return self.document("kubelet-config", "kubelet")

    @property
    def endpoints(self) -> dict[str, str]:
        """Node → host:port of its API server."""
        return {
            pod["spec"]["nodeName"]: pod["metadata"]["annotations"].get(_ENDPOINT_ANNOTATION, "")
            for pod in self.api_servers
        }

    @property
    def endpoint(self) -> str:
        """The host:port at which clients reach the API."""
        endpoint = self.cluster.get("controlPlaneEndpoint") or min(self.endpoints.values())
        return host_port(*split_endpoint(endpoint))

    @property
    def control_planes(self) -> dict[str, str]:
        """Control-plane node → its address."""
        hosts = (_host_entry(self, node) for node in self.nodes)
        return {host["name"]: host["address"] for host in hosts if host["role"] == CONTROL_PLANE}


class _Subnets(NamedTuple):
    pods: list[str]
    services: list[str]


def cluster_file(state: KubeadmState) -> Object:
    """Return the content of cluster.yaml. Raises Refused with a list of everything that prevents adoption."""
    _require_adoptable(state)
    config = state.cluster
    network = config["networking"]
    endpoint = state.endpoint
    pod_subnets, service_subnets = _effective_subnets(state)
    # These are only the settings from which `_extra_sans` learns the SANs that Kubefort adds by itself.
    cluster = Cluster(
        config["kubernetesVersion"],
        domain=network["dnsDomain"],
        endpoint=endpoint,
        service_subnets=tuple(service_subnets),
    )
    components = {name: component.settings for name, component in _adopt_components(state).items()}
    has_proxy = runs_proxy(config, state.addons) and "kube-proxy" in state.maps
    proxy = state.document("kube-proxy", "config.conf") if has_proxy else None
    if not pod_subnets:  # the pod network has its own IPAM
        flags = components["kube-controller-manager"].setdefault("extraArgs", {})
        flags.setdefault("allocate-node-cidrs", "false")
    control_plane_nodes = [node for node in state.nodes if _is_control_plane(state, node)]
    runs_workloads = not any(_has_control_plane_taint(node) for node in control_plane_nodes)
    endpoint_is_an_api_server = endpoint in state.endpoints.values()
    components = {name: settings for name, settings in components.items() if settings}
    hosts = [_host_entry(state, node) for node in state.nodes]
    hosts.sort(key=lambda host: (host["role"], host["name"]))
    document = {
        "apiVersion": "kubefort.dev/v1",
        "kind": "Cluster",
        "kubernetesVersion": config["kubernetesVersion"],
        "name": config["clusterName"],
        "domain": network["dnsDomain"],
        "endpoint": endpoint,
        "loadBalancer": "none" if endpoint_is_an_api_server else "external",
        "podNetwork": "external",
        "podSubnets": pod_subnets,
        "serviceSubnets": service_subnets,
        "keyAlgorithm": adopt_fields.key_algorithm(config),
        "certSans": _extra_sans(state, cluster, "apiserver", adopt_fields.lookup(config, "apiServer.certSANs") or ()),
        "etcdCertSans": _extra_sans(state, cluster, "etcd/", adopt_fields.etcd_cert_sans(config)),
        "certificateAuthorities": _ca_files(state),
        "externalEtcd": config["etcd"].get("external", {}).get("endpoints"),
        "components": components,
        **node_settings(config, state.addons, state.kubelet, proxy),
        "controlPlaneWorkloads": runs_workloads,
        "hosts": hosts,
    }
    # Leave out what is empty or false, so that the file has only what the cluster uses.
    document = {key: value for key, value in document.items() if value}
    # These are kubeadm's defaults. If the cluster has changed them, its flags are in extraArgs.
    document["encryptionAtRest"] = False
    document["profiling"] = True
    document["denyExternalIPs"] = False
    return document


def _require_adoptable(state: KubeadmState) -> None:
    # Versions come first, because the other checks know only the supported ones.
    if too_old := list(_too_old_versions(state)):
        raise Refused(
            "\n".join((f"cannot adopt the cluster: Kubefort supports Kubernetes v1.{OLDEST} and newer", *too_old)),
            f"nothing was changed; upgrade the control plane and every kubelet to v1.{OLDEST} or newer with kubeadm "
            "first (start with `kubeadm upgrade plan`), then re-run `kfctl adopt`",
        )
    if blockers := list(_blockers(state)):
        raise Refused("\n".join(blockers), "nothing was changed; see /usr/share/kubefort/adopt-kubeadm.md")


def _extra_sans(state: KubeadmState, cluster: Cluster, prefix: str, configured: Sequence[str]) -> list[str]:
    """Return the `configured` SANs, and those that the served certificates have but Kubefort's would lack.

    Only certificates whose name starts with `prefix` count. The result stays the same once an adopted host serves all
    these SANs, so that the command can be re-run.
    """
    distinct_configured = {name.lower(): name for name in configured}
    lacking: set[str] = set()
    cluster = msgspec.structs.replace(cluster, cert_sans=tuple(configured), etcd_cert_sans=tuple(configured))
    for (host, certificate_name), served_sans in state.served.items():
        planned = certificate(certificate_name, cluster, Node(host, state.control_planes[host], CONTROL_PLANE))
        if planned is not None and certificate_name.startswith(prefix):
            planned_sans = {*map(str.lower, planned.dns_names), *planned.ip_addresses}
            lacking |= set(served_sans) - planned_sans
    return [*distinct_configured.values(), *sorted(lacking)]


def _too_old_versions(state: KubeadmState) -> Iterator[str]:
    """Describe the control plane and each kubelet, if its version is older than Kubefort supports."""
    # After `kubeadm upgrade apply`, the ConfigMap has the new version while the other hosts still run the old one.
    running = (tag for name, tag in images(state) if name in _SECTIONS)
    for version in sorted({state.cluster["kubernetesVersion"], *running}):
        if not_supported(version):
            yield f"the control plane runs {version}"
    for node in state.nodes:
        version = node["status"]["nodeInfo"]["kubeletVersion"]
        if not_supported(version):
            yield f"{node['metadata']['name']} runs kubelet {version}"


def _blockers(state: KubeadmState) -> Iterator[str]:
    config = state.cluster
    for node in state.nodes:
        host = _host_entry(state, node)
        info = node["status"]["nodeInfo"]
        if not _is_same_or_older_patch(info["kubeletVersion"], config["kubernetesVersion"]):
            yield f"{host['name']} runs kubelet {info['kubeletVersion']} (expected {config['kubernetesVersion']})"
        if not info["containerRuntimeVersion"].startswith("containerd:"):
            yield f"{host['name']} uses {info['containerRuntimeVersion']} (expected containerd)"
        if host["role"] == CONTROL_PLANE and state.endpoints.get(host["name"]) != host_port(host["address"]):
            yield f"{host['name']} has no API server at its node's address {host['address']} and port {API_PORT}"
    yield from adopt_fields.blockers(config)
    for component in _adopt_components(state).values():
        yield from component.blockers


def _is_same_or_older_patch(kubelet_version: str, cluster_version: str) -> bool:
    # An older patch is usual: by default, `kubeadm init` runs the newest control plane, whichever kubelet is installed.
    actual = parse(kubelet_version)
    expected = parse(cluster_version)
    return actual.minor == expected.minor and actual.patch <= expected.patch


def losses(state: KubeadmState) -> list[LostSetting]:
    """Return the settings of the cluster that `cluster_file` leaves out."""
    lost = list(adopt_fields.losses(state.cluster))
    for component in _adopt_components(state).values():
        lost += component.losses
    return lost


def unseen_losses(state: KubeadmState, unmanaged_addons: Collection[str] = ()) -> Iterator[LostSetting]:
    """Yield the losses that kubeadm's configuration and the settings of the mirror pods do not show.

    `unmanaged_addons` are those that the owner keeps maintaining, so that nothing in them is lost.
    """
    yield from _missing_mirror_pods(state)
    yield from _foreign_images(state, unmanaged_addons)
    if PROXY in unmanaged_addons:
        return
    kubeconfig = state.maps.get(PROXY, {}).get("kubeconfig.conf", "")
    if other_server := adopted.other_server(kubeconfig, f"https://{state.endpoint}"):
        message = f"the kube-proxy ConfigMap has {other_server}, but kube-proxy would use only {state.endpoint}"
        yield LostSetting(adopted.ADDONS_CHECK, f"{message}, the controlPlaneEndpoint in the kubeadm-config ConfigMap")


def _missing_mirror_pods(state: KubeadmState) -> Iterator[LostSetting]:
    for host in state.control_planes:
        for name in _adopt_components(state):
            if not any(pod["spec"]["nodeName"] == host for pod in state.pods_of(name)):
                message = f"{name} on {host} has no mirror pod with the label tier=control-plane"
                yield LostSetting(EDITS_CHECK, f"{message}, so the edits in its manifest are unknown")


def _foreign_images(state: KubeadmState, unmanaged_addons: Collection[str]) -> Iterator[LostSetting]:
    """Yield a loss for each image that is neither from an official registry nor from one that kubeadm is set to."""
    repositories = list(adopt_fields.REGISTRIES)
    for path in ("imageRepository", "dns.imageRepository", "etcd.local.imageRepository"):
        if repository := adopt_fields.lookup(state.cluster, path):
            repositories.append(repository)
    prefixes = tuple(f"{repository.rstrip('/')}/" for repository in repositories)
    for name, image in sorted(set(_running_images(state))):
        if name not in unmanaged_addons and not image.startswith(prefixes):
            yield LostSetting("Images", f"{name} runs {image}, but will run the bundle's image")


def left_to_owner(dns: object, kube_proxy: object) -> list[str]:
    """Return the add-ons that Kubefort does not touch with these settings."""
    addons = []
    if dns == "none":
        addons.append("coredns")
    if kube_proxy == NO_PROXY:
        addons.append(PROXY)
    return addons


def mirrored(state: KubeadmState) -> dict[str, dict[str, str]]:
    """Return host → component → the UID of the static pod that its mirror pod shows."""
    uids: dict[str, dict[str, str]] = {}
    for name in CONTROL_PLANE_COMPONENTS:
        for pod in state.pods_of(name):
            annotations = pod["metadata"].get("annotations") or {}
            if uid := annotations.get("kubernetes.io/config.hash"):
                uids.setdefault(pod["spec"]["nodeName"], {})[name] = uid
    return uids


def _running_images(state: KubeadmState) -> Iterator[tuple[str, str]]:
    """Yield (component, image) for each control-plane pod and each workload of an add-on."""
    pod_specs: list[tuple[str, Object]] = []
    for name in CONTROL_PLANE_COMPONENTS:
        pod_specs += [(name, pod["spec"]) for pod in state.pods_of(name)]
    for addon_object in state.addon_objects:
        is_workload = "template" in addon_object.get("spec", {})
        if is_workload:
            pod_specs.append((addon_object["metadata"]["name"], addon_object["spec"]["template"]["spec"]))
    for name, spec in pod_specs:
        for container in spec["containers"]:
            if container["name"] == name:
                yield name, container["image"]


def images(state: KubeadmState) -> tuple[tuple[str, str], ...]:
    """Return (component, tag) for the images of the control plane and the add-ons, and a CoreDNS tag that is set."""
    tags = [(name, _image_tag(image)) for name, image in _running_images(state)]
    tags.append(("coredns", adopt_fields.lookup(state.cluster, "dns.imageTag")))
    return tuple(sorted({(name, tag) for name, tag in tags if tag}))


def _image_tag(image: str) -> str:
    """Return TAG from REGISTRY:PORT/NAME:TAG@DIGEST. It is empty if the reference has none."""
    without_digest = image.partition("@")[0]
    name_and_tag = without_digest.rpartition("/")[2]
    return name_and_tag.partition(":")[2]


def _effective_subnets(state: KubeadmState) -> _Subnets:
    """Return the subnets that the components really use."""
    sections = _component_sections(state.cluster)
    network = state.cluster["networking"]

    def used_by(component: str, flag: str, network_field: str) -> list[str]:
        return subnets(component, flag, sections[component], state.pods_of(component), network.get(network_field) or "")

    return _Subnets(
        pods=used_by("kube-controller-manager", "cluster-cidr", "podSubnet"),
        services=used_by("kube-apiserver", "service-cluster-ip-range", "serviceSubnet"),
    )


def _adopt_components(state: KubeadmState) -> dict[str, AdoptedComponent]:
    """Convert the settings of each control-plane component that runs in the cluster."""
    config = state.cluster
    pod_subnets, service_subnets = _effective_subnets(state)
    cluster = Cluster(
        config["kubernetesVersion"],
        name=config["clusterName"],
        domain=config["networking"]["dnsDomain"],
        pod_subnets=tuple(pod_subnets),
        service_subnets=tuple(service_subnets),
        pod_network="external",
        certificate_authorities=msgspec.convert(_ca_files(state), dict[CAName, ProvidedCA]),
        external_etcd=tuple(config["etcd"].get("external", {}).get("endpoints") or ()),
    )
    sections = _component_sections(config)
    if cluster.external_etcd:
        del sections["etcd"]
    return {
        name: adopt_component(name, section, state.pods_of(name), cluster, state.control_planes)
        for name, section in sections.items()
    }


def _component_sections(config: Object) -> dict[str, Object]:
    return {
        "etcd": config["etcd"].get("local") or {},
        **{name: config.get(key) or {} for name, key in _SECTIONS.items()},
    }


def _host_entry(state: KubeadmState, node: Object) -> Object:
    """Return a node's entry under `hosts` in cluster.yaml."""
    internal_ips = [entry["address"] for entry in node["status"]["addresses"] if entry["type"] == "InternalIP"]
    address = internal_ips[0] if internal_ips else ""
    role = CONTROL_PLANE if _is_control_plane(state, node) else WORKER
    return {"name": node["metadata"]["name"], "role": role, "address": address}


def _is_control_plane(state: KubeadmState, node: Object) -> bool:
    name = node["metadata"]["name"]
    labels = node["metadata"].get("labels") or {}
    return name in state.endpoints or ROLE_KEY in labels


def _has_control_plane_taint(node: Object) -> bool:
    taints = (node.get("spec") or {}).get("taints") or ()
    return any(taint["key"] in (ROLE_KEY, FORMER_ROLE_KEY) for taint in taints)


def _ca_files(state: KubeadmState) -> Object:
    """Return the files of each CA. As in kubeadm, a CA without a key file is external."""
    cert_files = {name: str(path) for name, path in CA_FILES.items()}
    if external_etcd_ca := state.cluster["etcd"].get("external", {}).get("caFile"):
        cert_files["etcd"] = external_etcd_ca
    cas: Object = {}
    for name, cert_file in cert_files.items():
        cas[name] = {"certFile": cert_file}
        key_file = f"{cert_file.removesuffix('.crt')}.key"
        if key_file in state.files:
            cas[name]["keyFile"] = key_file
    return cas


def kubeadm_addons(workloads: Iterable[Object]) -> frozenset[str]:
    """Return the ADDONS among the workloads of kube-system. One that Helm manages is the operator's."""
    addons = set()
    for workload in workloads:
        name = f"{workload['kind']}/{workload['metadata']['name']}"
        labels = workload["metadata"].get("labels") or {}
        if name in ADDONS and labels.get("app.kubernetes.io/managed-by") != "Helm":
            addons.add(name)
    return frozenset(addons)


def runs_proxy(config: Object, addons: Collection[str]) -> bool:
    """Return whether kubeadm manages kube-proxy: it was not disabled, skipped or deleted."""
    return _PROXY_WORKLOAD in addons and not (config.get("proxy") or {}).get("disabled")


def node_settings(config: Object, addons: Collection[str], kubelet_config: Object, proxy: Object | None) -> Object:
    """Return the cluster.yaml settings that keep the kubelets and add-ons as they are.

    `config` is the ClusterConfiguration, and `proxy` the KubeProxyConfiguration if `runs_proxy`.
    """
    network = config["networking"]
    pod_subnets = _split_subnets(network.get("podSubnet", ""))
    service_subnets = _split_subnets(network.get("serviceSubnet", ""))
    cluster = Cluster(config["kubernetesVersion"], domain=network["dnsDomain"], service_subnets=service_subnets)
    if proxy is None:
        proxy_fields = dict(NO_PROXY)
    else:
        # An empty clusterCIDR must be kept. Without pod subnets, the default is None, so that "" still differs from it.
        defaults = {**proxy_configuration(cluster, ""), "clusterCIDR": ",".join(pod_subnets) or None}
        # `adopted.proxy_fields` leaves out empty values, so an empty clusterCIDR is put back.
        running_fields = {"clusterCIDR": "", **adopted.proxy_fields(proxy)}
        proxy_fields = _non_default_fields(defaults, running_fields)
    settings: Object = {
        "kubelet": _non_default_fields(kubelet.kubeadm_defaults(cluster), adopted.kubelet_fields(kubelet_config)),
        "kubeletServingCertificates": "unmanaged",
        "kubeProxy": proxy_fields,
    }
    runs_dns = _DNS_WORKLOAD in addons and not (config.get("dns") or {}).get("disabled")
    if not runs_dns:
        settings["dns"] = "none"
    return settings


def _split_subnets(text: str) -> tuple[str, ...]:
    return tuple(subnet for subnet in text.split(",") if subnet)


def _non_default_fields(defaults: Mapping[str, Any], fields: Mapping[str, Any]) -> Object:
    return {key: value for key, value in fields.items() if key not in defaults or defaults[key] != value}
