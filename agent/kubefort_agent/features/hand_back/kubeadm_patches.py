"""The settings of one host that kubeadm's ConfigMaps cannot hold, as files for `kubeadm upgrade --patches`. No I/O.

A file's name is TARGET[SUFFIX]+TYPE.yaml (cmd/kubeadm/app/util/patches), and those of a target apply in order.
"""

from collections.abc import Mapping

from kubefort.config.volumes import default_volumes
from kubefort.kubeadm.documents import patch_between
from kubefort.kubeadm.flags import HOST_ADDRESS, on_host
from kubefort.kubeadm.kubelet import gets_serving_certificate
from kubefort.kubeadm.run_modes import control_plane_of
from kubefort.model.document import Object
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.settings.cluster import arguments, flag_values

from kubefort_agent.core.components import component
from kubefort_agent.core.components.component import Context
from kubefort_agent.system.facts import HostFacts


def patches(spec: NodeSpec, kubelet_config: Mapping[str, object], *, selinux: bool) -> dict[str, object]:
    """Return file name → patch. `kubelet_config` is the KubeletConfiguration that this host must keep."""
    by_name: dict[str, object] = {"kubeletconfiguration+merge.yaml": _kubelet_patch(spec, kubelet_config)}
    components = control_plane_of(spec.cluster) if spec.is_control_plane else ()
    for name in components:
        by_name[f"{name}0+json.yaml"] = _flags_patch(spec, name)
        by_name[f"{name}1+strategic.yaml"] = _pod_patch(spec, name, selinux=selinux)
        by_name[f"{name}2+strategic.yaml"] = spec.cluster.component(name).patch
    return {name: patch for name, patch in by_name.items() if patch}


def _kubelet_patch(spec: NodeSpec, kubelet_config: Mapping[str, object]) -> Object:
    common = spec.hand_back.kubelet if spec.hand_back else {}
    patch = patch_between(common, kubelet_config)
    if gets_serving_certificate(spec.cluster):
        # The kubelet finds the certificate under its default name. These fields would defeat serverTLSBootstrap.
        patch.pop("tlsCertFile", None)
        patch.pop("tlsPrivateKeyFile", None)
    return patch


def _flags_patch(spec: NodeSpec, name: str) -> list[Object]:
    """Return the operations that append the flags which kubeadm-config lacks.

    These are the flags with the host's address. Before v1beta4, kubeadm also keeps only a repeated flag's last value.
    """
    settings = spec.cluster.component(name)
    has_flag_lists = Context(spec, HostFacts()).rules.config_api.endswith("v1beta4")
    lacking = set()
    for flag, value in settings.extra_args.items():
        values = flag_values(value)
        if any(HOST_ADDRESS in text for text in values) or (len(values) > 1 and not has_flag_lists):
            lacking.add(flag)
    return [
        {"op": "add", "path": "/spec/containers/0/command/-", "value": f"--{flag}={value}"}
        for flag, value in arguments(on_host(settings, spec.node.address).extra_args)
        if flag in lacking
    ]


def _pod_patch(spec: NodeSpec, name: str, *, selinux: bool) -> Object:
    """Return etcd's volumes, for which kubeadm has no setting, the variables before v1beta4, and the SELinux type."""
    context = Context(spec, HostFacts())
    pod: Object = {}
    container: Object = {}
    if name == "etcd":
        defaults = {(volume.name, volume.host_path) for volume in default_volumes(name)}
        for mount in component(name, context).mounts:
            if (mount.name, mount.host_path) not in defaults:
                source = {"path": mount.host_path, "type": mount.kind}
                pod.setdefault("volumes", []).append({"name": mount.name, "hostPath": source})
                entry = {"name": mount.name, "mountPath": mount.mount_path, "readOnly": mount.read_only}
                container.setdefault("volumeMounts", []).append(entry)
    variables = spec.cluster.component(name).extra_envs
    if variables and not context.rules.config_api.endswith("v1beta4"):
        container["env"] = [{"name": variable, "value": value} for variable, value in variables.items()]
    if container:
        pod["containers"] = [{"name": name, **container}]
    if selinux:
        pod["securityContext"] = {"seLinuxOptions": {"type": "spc_t"}}
    return {"spec": pod} if pod else {}
