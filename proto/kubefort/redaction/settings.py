"""Which cluster settings are public, and which can hold a credential."""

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
    if keys[-2:] in (("files", "content"), ("env", "value"), ("httpHeaders", "value")):
        return True
    if any(key in ("extraEnvs", "staticPodURLHeader", "manifest-url-header") for key in keys):
        return True
    return any(patterns.spans(f"{keys[-1]}={value}"))


def has_secret(data: object, keys: tuple[str, ...] = ()) -> bool:
    """Return whether `is_secret` holds for any string in a map of settings. `keys` lead to `data`."""
    if isinstance(data, dict):
        return any(has_secret(value, (*keys, key)) for key, value in data.items())
    if isinstance(data, (list, tuple)):
        return any(has_secret(item, keys) for item in data)
    return isinstance(data, str) and is_secret(keys, data)


def public_settings(cluster: Cluster) -> Cluster:
    """Return the cluster settings without any that can hold a credential."""
    public = {name: getattr(cluster, name) for name, setting in SETTINGS.items() if setting.public}
    # The other settings are left out, except for these parts: the run modes, the URLs without their credentials,
    # which CAs are provided and have a key, and kube-proxy's mode.
    run_modes = {name: ComponentSettings(component.run_mode) for name, component in cluster.components.items()}

    snapshots = cluster.etcd_snapshots
    s3 = snapshots.s3
    if s3 is not None:
        s3 = replace(s3, endpoint=URL_SECRET.sub(HIDDEN, s3.endpoint))

    provided_cas = {}
    for name, ca in cluster.certificate_authorities.items():
        key_file = HIDDEN if ca.key_file else ca.key_file
        provided_cas[name] = ProvidedCA(HIDDEN, key_file)

    etcd_urls = tuple(URL_SECRET.sub(HIDDEN, url) for url in cluster.external_etcd)
    proxy_mode = {name: value for name, value in cluster.kube_proxy.items() if name == "mode"}
    return Cluster(
        **public,
        components=run_modes,
        etcd_snapshots=replace(snapshots, s3=s3),
        certificate_authorities=provided_cas,
        external_etcd=etcd_urls,
        kube_proxy=proxy_mode,
    )


def reveals(cluster: Cluster, already_known: Cluster | None) -> bool:
    """Return whether the settings may give a credential to someone who has only `already_known` (None: nothing)."""
    public = public_settings(cluster)
    for name in SETTINGS:
        value = getattr(cluster, name)
        is_public = value == getattr(public, name)
        is_known = already_known is not None and value == getattr(already_known, name)
        if not is_public and not is_known:
            return True
    return False


def outline(cluster: Cluster) -> dict[str, object]:
    """Return the public settings and, under "hidden", the names of other settings that are in use."""
    components = {}
    for name, component in cluster.components.items():
        components[name] = {
            "extraArgs": list(component.extra_args),
            "extraEnvs": list(component.extra_envs),
            "patch": bool(component.patch),
        }
    hidden = {
        "components": components,
        "files": [file.path for file in cluster.files],
        "nodePools": [pool.name for pool in cluster.node_pools],
        "registries": list(cluster.registries),
        "proxy": cluster.proxy is not None,
        "kubelet": list(cluster.kubelet),
        "kubeProxy": list(cluster.kube_proxy),
        "addons": {addon.name: addon.source for addon in cluster.all_addons},
    }
    return {"public": public_settings(cluster), "hidden": hidden}
