"""Convert the nodes and configuration (v1beta3 or v1beta4) of a kubeadm cluster to cluster.yaml. Does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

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
from kfctl.actions.adoption.adopt_pods import EDITS_CHECK, Adopted, adopt_component, subnets

_SECTIONS = {
    "kube-apiserver": "apiServer",
    "kube-controller-manager": "controllerManager",
    "kube-scheduler": "scheduler",
}
_ENDPOINT = "kubeadm.kubernetes.io/kube-apiserver.advertise-address.endpoint"
ADDONS = (f"DaemonSet/{PROXY}", "Deployment/coredns")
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
        pods = (pod["spec"] for pod in self.pods_of("etcd"))
        flags = {pod["nodeName"]: pod["containers"][0].get("command", ()) for pod in pods}
        return tuple(name for name, each in flags.items() if "--initial-cluster-state=existing" not in each)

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
        return {pod["spec"]["nodeName"]: pod["metadata"]["annotations"].get(_ENDPOINT, "") for pod in self.api_servers}

    @property
    def endpoint(self) -> str:
        """The host:port at which clients reach the API."""
        return host_port(*split_endpoint(self.cluster.get("controlPlaneEndpoint") or min(self.endpoints.values())))

    @property
    def control_planes(self) -> dict[str, str]:
        """Control-plane node → its address."""
        hosts = (_host(self, node) for node in self.nodes)
        return {host["name"]: host["address"] for host in hosts if host["role"] == CONTROL_PLANE}


def cluster_file(found: KubeadmState) -> Object:
    """Return the content of cluster.yaml. Raises Refused with a list of everything that prevents adoption."""
    if too_old := list(_too_old(found)):  # first, because the other checks know only the supported versions
        raise Refused(
            "\n".join((f"cannot adopt the cluster: Kubefort supports Kubernetes v1.{OLDEST} and newer", *too_old)),
            f"nothing was changed; upgrade the control plane and every kubelet to v1.{OLDEST} or newer with kubeadm "
            "first (start with `kubeadm upgrade plan`), then re-run `kfctl adopt`",
        )
    if blockers := list(_blockers(found)):
        raise Refused("\n".join(blockers), "nothing was changed; see docs/tasks/adopt-kubeadm.md")
    config = found.cluster
    network = config["networking"]
    endpoint = found.endpoint
    pod_subnets, service_subnets = _subnets(found)
    cluster = Cluster(
        config["kubernetesVersion"],
        domain=network["dnsDomain"],
        endpoint=endpoint,
        service_subnets=tuple(service_subnets),
    )
    components = {name: each.settings for name, each in _control_plane(found).items()}
    has_proxy = runs_proxy(config, found.addons) and "kube-proxy" in found.maps
    proxy = found.document("kube-proxy", "config.conf") if has_proxy else None
    if not pod_subnets:  # the pod network has its own IPAM
        components["kube-controller-manager"].setdefault("extraArgs", {}).setdefault("allocate-node-cidrs", "false")
    document = {
        "apiVersion": "kubefort.dev/v1",
        "kind": "Cluster",
        "kubernetesVersion": config["kubernetesVersion"],
        "name": config["clusterName"],
        "domain": network["dnsDomain"],
        "endpoint": endpoint,
        "loadBalancer": "none" if endpoint in found.endpoints.values() else "external",
        "podNetwork": "external",
        "podSubnets": pod_subnets,
        "serviceSubnets": service_subnets,
        "keyAlgorithm": adopt_fields.key_algorithm(config),
        "certSans": _sans(found, cluster, "apiserver", adopt_fields.lookup(config, "apiServer.certSANs") or ()),
        "etcdCertSans": _sans(found, cluster, "etcd/", adopt_fields.etcd_cert_sans(config)),
        "certificateAuthorities": _cas(found),
        "externalEtcd": config["etcd"].get("external", {}).get("endpoints"),
        "components": {name: settings for name, settings in components.items() if settings},
        **node_settings(config, found.addons, found.kubelet, proxy),
        "controlPlaneWorkloads": not any(_is_reserved(node) for node in found.nodes if _is_plane(found, node)),
        "hosts": sorted((_host(found, node) for node in found.nodes), key=lambda host: (host["role"], host["name"])),
    }
    kept = {
        "encryptionAtRest": False,
        "profiling": True,
    }  # kubeadm's defaults; the cluster's own flags are in extraArgs
    return {key: value for key, value in document.items() if value} | kept


def _sans(found: KubeadmState, cluster: Cluster, prefix: str, configured: Sequence[str]) -> list[str]:
    """Return `configured`, and the other names that the served certificates with this prefix would lose.

    The result stays the same when a host that was taken over serves them all, so that the command can be re-run.
    """
    names = {each.lower(): each for each in configured}
    others = set[str]()
    cluster = msgspec.structs.replace(cluster, cert_sans=tuple(configured), etcd_cert_sans=tuple(configured))
    for (host, name), served in found.served.items():
        own = certificate(name, cluster, Node(host, found.control_planes[host], CONTROL_PLANE))
        if own is not None and name.startswith(prefix):
            others |= set(served) - {*map(str.lower, own.dns_names), *own.ip_addresses}
    return [*names.values(), *sorted(others)]


def _too_old(found: KubeadmState) -> Iterator[str]:
    """Describe the control plane and each kubelet, if its version is older than Kubefort supports."""
    # After `kubeadm upgrade apply`, the ConfigMap has the new version while the other hosts still run the old one.
    running = (tag for name, tag in images(found) if name in _SECTIONS)
    for version in sorted({found.cluster["kubernetesVersion"], *running}):
        if not_supported(version):
            yield f"the control plane runs {version}"
    for node in found.nodes:
        if not_supported(version := node["status"]["nodeInfo"]["kubeletVersion"]):
            yield f"{node['metadata']['name']} runs kubelet {version}"


def _blockers(found: KubeadmState) -> Iterator[str]:
    config = found.cluster
    for node in found.nodes:
        host = _host(found, node)
        info = node["status"]["nodeInfo"]
        if not _same_or_older_patch(info["kubeletVersion"], config["kubernetesVersion"]):
            yield f"{host['name']} runs kubelet {info['kubeletVersion']} (expected {config['kubernetesVersion']})"
        if not info["containerRuntimeVersion"].startswith("containerd:"):
            yield f"{host['name']} uses {info['containerRuntimeVersion']} (expected containerd)"
        if host["role"] == CONTROL_PLANE and found.endpoints.get(host["name"]) != host_port(host["address"]):
            yield f"{host['name']} has no API server at its node's address {host['address']} and port {API_PORT}"
    yield from adopt_fields.blockers(config)
    yield from (line for each in _control_plane(found).values() for line in each.blockers)


def _same_or_older_patch(kubelet: str, cluster: str) -> bool:
    """By default `kubeadm init` runs the newest patch version of the control plane, whichever kubelet is installed."""
    found = parse(kubelet)
    expected = parse(cluster)
    return found.minor == expected.minor and found.patch <= expected.patch


def losses(found: KubeadmState) -> list[LostSetting]:
    """Return the settings of the cluster that `cluster_file` leaves out."""
    edits = (loss for each in _control_plane(found).values() for loss in each.losses)
    return [*adopt_fields.losses(found.cluster), *edits]


def unseen_losses(found: KubeadmState, left: Collection[str] = ()) -> Iterator[LostSetting]:
    """Yield what runs differently from what kubeadm's configuration and the mirror pods tell.

    `left` names the add-ons that the owner keeps maintaining.
    """
    for host in found.control_planes:
        for name in _control_plane(found):
            if not any(pod["spec"]["nodeName"] == host for pod in found.pods_of(name)):
                message = f"{name} on {host} has no mirror pod with the label tier=control-plane"
                yield LostSetting(EDITS_CHECK, f"{message}, so the edits in its manifest are unknown")
    keys = ("imageRepository", "dns.imageRepository", "etcd.local.imageRepository")
    known = (*adopt_fields.REGISTRIES, *filter(None, (adopt_fields.lookup(found.cluster, key) for key in keys)))
    for name, image in sorted(set(_running_images(found))):
        if name not in left and not image.startswith(tuple(f"{each.rstrip('/')}/" for each in known)):
            yield LostSetting("Images", f"{name} runs {image}, but will run the bundle's image")
    kubeconfig = "" if PROXY in left else found.maps.get(PROXY, {}).get("kubeconfig.conf", "")
    if other := adopted.other_server(kubeconfig, f"https://{found.endpoint}"):
        message = f"the kube-proxy ConfigMap has {other}, but kube-proxy would use only {found.endpoint}"
        yield LostSetting(adopted.ADDONS_CHECK, f"{message}, the controlPlaneEndpoint in the kubeadm-config ConfigMap")


def left_to_owner(dns: object, kube_proxy: object) -> list[str]:
    """Return the add-ons that Kubefort does not touch with these settings."""
    return [name for name, is_left in (("coredns", dns == "none"), (PROXY, kube_proxy == NO_PROXY)) if is_left]


def mirrored(found: KubeadmState) -> dict[str, dict[str, str]]:
    """Return host → component → the UID of the static pod that its mirror pod shows."""
    uids: dict[str, dict[str, str]] = {}
    for name in CONTROL_PLANE_COMPONENTS:
        for pod in found.pods_of(name):
            if uid := (pod["metadata"].get("annotations") or {}).get("kubernetes.io/config.hash"):
                uids.setdefault(pod["spec"]["nodeName"], {})[name] = uid
    return uids


def _running_images(found: KubeadmState) -> Iterator[tuple[str, str]]:
    pods = [(name, pod["spec"]) for name in CONTROL_PLANE_COMPONENTS for pod in found.pods_of(name)]
    workloads = (each for each in found.addon_objects if "template" in each.get("spec", {}))
    pods += [(workload["metadata"]["name"], workload["spec"]["template"]["spec"]) for workload in workloads]
    return ((name, each["image"]) for name, pod in pods for each in pod["containers"] if each["name"] == name)


def images(found: KubeadmState) -> tuple[tuple[str, str], ...]:
    """Return (component, tag) for the images of the control plane and the add-ons, and a CoreDNS tag that is set."""
    tags = [
        (name, each.partition("@")[0].rpartition("/")[2].partition(":")[2]) for name, each in _running_images(found)
    ]
    tags.append(("coredns", adopt_fields.lookup(found.cluster, "dns.imageTag")))
    return tuple(sorted({(name, tag) for name, tag in tags if tag}))


def _subnets(found: KubeadmState) -> tuple[list[str], ...]:
    """Return the pod subnets and the Service subnets."""
    sections = _sections(found.cluster)
    network = found.cluster["networking"]
    return tuple(
        subnets(name, flag, sections[name], found.pods_of(name), network.get(key) or "")
        for name, flag, key in (
            ("kube-controller-manager", "cluster-cidr", "podSubnet"),
            ("kube-apiserver", "service-cluster-ip-range", "serviceSubnet"),
        )
    )


def _control_plane(found: KubeadmState) -> dict[str, Adopted]:
    config, (pod_subnets, service_subnets) = found.cluster, _subnets(found)
    cluster = Cluster(
        config["kubernetesVersion"],
        name=config["clusterName"],
        domain=config["networking"]["dnsDomain"],
        pod_subnets=tuple(pod_subnets),
        service_subnets=tuple(service_subnets),
        pod_network="external",
        certificate_authorities=msgspec.convert(_cas(found), dict[CAName, ProvidedCA]),
        external_etcd=tuple(config["etcd"].get("external", {}).get("endpoints") or ()),
    )
    return {
        name: adopt_component(name, section, found.pods_of(name), cluster, found.control_planes)
        for name, section in _sections(config).items()
        if not (name == "etcd" and cluster.external_etcd)
    }


def _sections(config: Object) -> dict[str, Object]:
    return {
        "etcd": config["etcd"].get("local") or {},
        **{name: config.get(key) or {} for name, key in _SECTIONS.items()},
    }


def _host(found: KubeadmState, node: Object) -> Object:
    address = next((each["address"] for each in node["status"]["addresses"] if each["type"] == "InternalIP"), "")
    role = CONTROL_PLANE if _is_plane(found, node) else WORKER
    return {"name": node["metadata"]["name"], "role": role, "address": address}


def _is_plane(found: KubeadmState, node: Object) -> bool:
    name = node["metadata"]["name"]
    labels = node["metadata"].get("labels") or {}
    return name in found.endpoints or ROLE_KEY in labels


def _is_reserved(node: Object) -> bool:
    taints = (node.get("spec") or {}).get("taints") or ()
    return any(taint["key"] in (ROLE_KEY, FORMER_ROLE_KEY) for taint in taints)


def _cas(found: KubeadmState) -> Object:
    """Return the files of each CA. As in kubeadm, a CA without a key file is external."""
    cert_files = {name: str(path) for name, path in CA_FILES.items()}
    cert_files["etcd"] = found.cluster["etcd"].get("external", {}).get("caFile") or cert_files["etcd"]
    keys = {name: f"{path.removesuffix('.crt')}.key" for name, path in cert_files.items()}
    return {
        name: {"certFile": path, **({"keyFile": keys[name]} if keys[name] in found.files else {})}
        for name, path in cert_files.items()
    }


def kubeadm_addons(workloads: Iterable[Object]) -> frozenset[str]:
    """Return the ADDONS among the workloads of kube-system. One that Helm manages is the operator's."""
    return frozenset(
        name
        for workload in workloads
        if (name := f"{workload['kind']}/{workload['metadata']['name']}") in ADDONS
        and (workload["metadata"].get("labels") or {}).get("app.kubernetes.io/managed-by") != "Helm"
    )


def runs_proxy(config: Object, addons: Collection[str]) -> bool:
    """Return whether kubeadm manages kube-proxy: it was not disabled, skipped or deleted."""
    return ADDONS[0] in addons and not (config.get("proxy") or {}).get("disabled")


def node_settings(config: Object, addons: Collection[str], kubelet_config: Object, proxy: Object | None) -> Object:
    """Return the cluster.yaml settings that keep the kubelets and add-ons as they are.

    `config` is the ClusterConfiguration, and `proxy` the KubeProxyConfiguration if `runs_proxy`.
    """
    network = config["networking"]
    pods, services = (tuple(filter(None, network.get(key, "").split(","))) for key in ("podSubnet", "serviceSubnet"))
    cluster = Cluster(config["kubernetesVersion"], domain=network["dnsDomain"], service_subnets=services)
    runs_dns = ADDONS[1] in addons and not (config.get("dns") or {}).get("disabled")
    proxy_fields = dict(NO_PROXY)
    if proxy is not None:
        defaults = {**proxy_configuration(cluster, ""), "clusterCIDR": ",".join(pods) or None}
        proxy_fields = _other_than(defaults, {"clusterCIDR": "", **adopted.proxy_fields(proxy)})
    return {
        "kubelet": _other_than(kubelet.kubeadm_defaults(cluster), adopted.kubelet_fields(kubelet_config)),
        "kubeletServingCertificates": "unmanaged",
        "kubeProxy": proxy_fields,
        **({} if runs_dns else {"dns": "none"}),
    }


def _other_than(defaults: Mapping[str, Any], fields: Mapping[str, Any]) -> Object:
    return {key: value for key, value in fields.items() if key not in defaults or defaults[key] != value}
