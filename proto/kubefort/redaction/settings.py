"""Which cluster settings are public, and which can hold a credential."""

from __future__ import annotations

import re

from msgspec.structs import replace

from kubefort.kubeadm.names import PORTS
from kubefort.model.settings.cluster import SETTINGS, Cluster, ComponentSettings, ProvidedCA
from kubefort.redaction import patterns

HIDDEN = "(hidden)"

SECRET_KEYS = frozenset(
    {"extraArgs", "extraEnvs", "patch", "content", "kubeletExtraArgs", "flags", "username", "command"}
)
HARMLESS = frozenset({"true", "false", "systemd", "kubelet", "kube-proxy", *PORTS})
URL_SECRET = re.compile(r"(?<=://)[^/\s]+(?=@)|(?<=\?)[\w.-]+=\S+")


def is_secret(keys: tuple[str, ...], value: str) -> bool:
    """Return whether even an admin's output must not show a value. `keys` lead to it in cluster.yaml.

    These are file contents, environment variables, HTTP headers, and what has the name or the form of a credential.
    """
    if not value or keys[-1] == "feature-gates":  # the name of a gate can end in "Token"
        return False
    return (
        keys[-2:] in (("files", "content"), ("env", "value"), ("httpHeaders", "value"))
        or not {"extraEnvs", "staticPodURLHeader", "manifest-url-header"}.isdisjoint(keys)
        or any(patterns.spans(f"{keys[-1]}={value}"))
    )


def public_settings(cluster: Cluster) -> Cluster:
    """Return the cluster settings without any that can hold a credential."""
    snapshots = cluster.etcd_snapshots
    s3 = snapshots.s3 and replace(snapshots.s3, endpoint=URL_SECRET.sub(HIDDEN, snapshots.s3.endpoint))
    return Cluster(
        **{name: getattr(cluster, name) for name, setting in SETTINGS.items() if setting.public},
        components={name: ComponentSettings(each.run_mode) for name, each in cluster.components.items()},
        etcd_snapshots=replace(snapshots, s3=s3),
        certificate_authorities={
            name: ProvidedCA(HIDDEN, each.key_file and HIDDEN) for name, each in cluster.certificate_authorities.items()
        },
        external_etcd=tuple(URL_SECRET.sub(HIDDEN, each) for each in cluster.external_etcd),
        kube_proxy={name: value for name, value in cluster.kube_proxy.items() if name == "mode"},
    )


def reveals(cluster: Cluster, known: Cluster | None) -> bool:
    """Return whether the settings may give a credential to someone who has only the settings `known`."""
    harmless = (public_settings(cluster), *((known,) if known else ()))
    return any(all(getattr(cluster, name) != getattr(each, name) for each in harmless) for name in SETTINGS)


def outline(cluster: Cluster) -> dict[str, object]:
    """Return the public settings and, under "hidden", the names of other settings that are in use."""
    hidden = {
        "components": {
            name: {"extraArgs": list(each.extra_args), "extraEnvs": list(each.extra_envs), "patch": bool(each.patch)}
            for name, each in cluster.components.items()
        },
        "files": [file.path for file in cluster.files],
        "registries": list(cluster.registries),
        "proxy": cluster.proxy is not None,
        "kubelet": list(cluster.kubelet),
        "kubeProxy": list(cluster.kube_proxy),
        "addons": {addon.name: addon.source for addon in cluster.all_addons},
    }
    return {"public": public_settings(cluster), "hidden": hidden}
