"""kubeadm-config and kubelet-config for a cluster without Kubefort. No I/O.

`kubeadm upgrade` writes every static pod and every kubelet's configuration again from these two, so they must have all
that the agents add by themselves. What differs between hosts goes into patches, which the agents write.
"""

import ipaddress
from collections.abc import Sequence
from pathlib import Path

from kubefort.config.volumes import default_volumes
from kubefort.kubeadm import hardening
from kubefort.kubeadm.addresses import node_prefix
from kubefort.kubeadm.flags import API_SERVER_SHUTDOWN, combine, default_flags
from kubefort.kubeadm.kubelet import gets_serving_certificate
from kubefort.model.document import Object
from kubefort.model.hosts.spec import Artifact
from kubefort.model.settings import host_files
from kubefort.model.settings.cluster import Cluster, FlagValue, Volume
from kubefort.model.versions import parse, rules
from kubefort.system.paths import PKI
from msgspec.structs import replace

from kubefort_coordinator.core.clients.kubernetes.shapes import SYSTEM, config_map, image, to_yaml
from kubefort_coordinator.lifecycle.objects.manifests import configuration

_API_SERVER = "kube-apiserver"
_CONTROLLER_MANAGER = "kube-controller-manager"
_ADMISSION_PLUGINS = "enable-admission-plugins"
_DEFAULT_REPOSITORY = "registry.k8s.io"


def config_maps(cluster_config: Object, kubelet_config: Object) -> list[Object]:
    return [
        config_map("kubeadm-config", SYSTEM, {"ClusterConfiguration": to_yaml(cluster_config)}),
        config_map("kubelet-config", SYSTEM, {"kubelet": to_yaml(kubelet_config)}),
    ]


def kubelet_configuration(cluster: Cluster, cgroup_version: int) -> Object:
    """Return the KubeletConfiguration of all hosts. It requests no certificate, because none is approved."""
    if gets_serving_certificate(cluster):
        cluster = replace(cluster, kubelet_serving_certificates="unmanaged")
    driver = "systemd" if cgroup_version == 2 else "cgroupfs"
    version_rules = rules(parse(cluster.kubernetes_version))
    return configuration.kubelet_configuration(cluster, version_rules, driver, cgroup_version)


def cluster_configuration(cluster: Cluster, artifacts: Sequence[Artifact], defaults_version: int) -> Object:
    """Return the ClusterConfiguration from which kubeadm writes the control plane as it runs now."""
    added_flags = {
        _API_SERVER: _api_server_flags(cluster, defaults_version),
        _CONTROLLER_MANAGER: _controller_manager_flags(cluster),
        "kube-scheduler": {},
    }
    components = dict(cluster.components)
    for name, flags in added_flags.items():
        settings = cluster.component(name)
        volumes = (*settings.extra_volumes, *_file_volumes(cluster, name))
        components[name] = replace(settings, extra_args={**settings.extra_args, **flags}, extra_volumes=volumes)
    names = list(cluster.cert_sans)
    if cluster.vip is not None:  # kubeadm adds only the endpoint, which may be a name
        names.append(cluster.vip.address.partition("/")[0])
    complete = replace(cluster, components=components, cert_sans=tuple(dict.fromkeys(names)))

    document = configuration.cluster_configuration(complete, rules(parse(cluster.kubernetes_version)), artifacts)
    # kubeadm's own versions of etcd and CoreDNS can be older than the bundle's.
    repository = document["imageRepository"]
    if not cluster.external_etcd:
        document["etcd"]["local"] |= _image_fields(image(artifacts, "etcd"), repository)
    if cluster.dns != "none":
        dns_repository = f"{repository}/coredns" if repository == _DEFAULT_REPOSITORY else repository
        document["dns"] |= _image_fields(image(artifacts, "coredns"), dns_repository)
    return document


def _api_server_flags(cluster: Cluster, defaults_version: int) -> dict[str, FlagValue]:
    chosen = cluster.component(_API_SERVER).extra_args
    flags: dict[str, FlagValue] = dict(API_SERVER_SHUTDOWN)
    # The certificates that Kubefort has issued to the kubelets will expire, and a new node gets none.
    if cluster.kubelet_serving_certificates == "verified" and not gets_serving_certificate(cluster):
        flags["kubelet-certificate-authority"] = f"{PKI}/ca.crt"
    flags = {name: value for name, value in flags.items() if name not in chosen}
    if _ADMISSION_PLUGINS in chosen or "disable-admission-plugins" in chosen:
        # The operator's plugins add to the default ones in Kubefort, but replace them in kubeadm.
        defaults = {_ADMISSION_PLUGINS: default_flags(_API_SERVER, cluster, "", "")[_ADMISSION_PLUGINS]}
        flags[_ADMISSION_PLUGINS] = combine(_API_SERVER, defaults, chosen, defaults_version).get(_ADMISSION_PLUGINS, "")
    return flags


def _controller_manager_flags(cluster: Cluster) -> dict[str, FlagValue]:
    if cluster.pod_network != "routed":
        return {}
    flags: dict[str, FlagValue] = {"allocate-node-cidrs": "false"}
    # kubeadm rejects a pod subnet that does not suit the size of a node's range, even if nothing allocates ranges.
    for text in cluster.pod_subnets:
        subnet = ipaddress.ip_network(text)
        suffix = f"-ipv{subnet.version}" if len(cluster.pod_subnets) > 1 else ""
        prefix = node_prefix(cluster, subnet)
        if prefix != {4: 24, 6: 64}[subnet.version]:
            flags[f"node-cidr-mask-size{suffix}"] = str(prefix)
    chosen = cluster.component(_CONTROLLER_MANAGER).extra_args
    return {name: value for name, value in flags.items() if name not in chosen}


def _file_volumes(cluster: Cluster, component: str) -> list[Volume]:
    """Return a volume for each of `files` that the component uses, unless another volume makes it visible."""
    existing = [*default_volumes(component), *hardening.volumes(component, cluster)]
    existing += cluster.component(component).extra_volumes
    volumes: list[Volume] = []
    for file in cluster.files:
        is_visible = any(Path(file.path).is_relative_to(volume.mount_path) for volume in existing)
        if component in host_files.users(cluster, file) and not is_visible:
            name = f"cluster-file-{len(volumes) + 1}"
            volumes.append(Volume(name, host_path=file.path, mount_path=file.path, path_type="File"))
    return volumes


def _image_fields(reference: str, default_repository: str) -> Object:
    """Return kubeadm's fields for the image REPOSITORY/NAME:TAG, which may be followed by @DIGEST."""
    repository, _, name_and_tag = reference.partition("@")[0].rpartition("/")
    fields = {"imageTag": name_and_tag.partition(":")[2]}
    if repository != default_repository:
        fields["imageRepository"] = repository
    return fields
