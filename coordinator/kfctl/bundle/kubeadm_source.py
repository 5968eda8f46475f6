"""Read kubeadm's list of images from its source code, on a system for which kubeadm is not built, such as macOS."""

import re

from kubefort.errors import InvalidInput
from kubefort.model.versions import Version

from kfctl.bundle.download import text

CONSTANTS = "cmd/kubeadm/app/constants/constants.go"
_KUBERNETES_IMAGES = ("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kube-proxy")
_QUOTED_TAG = r'"(v?[0-9][0-9A-Za-z.-]{0,40})"'


def images(github: str, registry: str, version: Version) -> list[str]:
    """Return what `kubeadm config images list` prints for `version`. Raises KubefortError.

    `github` is the URL of GitHub or of a mirror, and `registry` is the host name in the references.
    """
    url = f"{github}/kubernetes/kubernetes/raw/{version}/{CONSTANTS}"
    source = text(url)
    tags: dict[str, str | None] = dict.fromkeys(_KUBERNETES_IMAGES, str(version))
    tags["coredns/coredns"] = _constant(source, "CoreDNSVersion")
    tags["pause"] = _constant(source, "PauseVersion")
    tags["etcd"] = _etcd_tag(source, version.minor)
    if missing := [name for name, tag in tags.items() if tag is None]:
        raise InvalidInput(
            f"cannot list the images of Kubernetes {version}: {url} has no version of {', '.join(missing)}",
            f"run `kfctl bundle create {version}` on Linux, where kubeadm lists them",
        )
    return [f"{registry}/{name}:{tag}" for name, tag in tags.items()]


def _constant(source: str, name: str) -> str | None:
    match = re.search(rf"^\s*{name}\s*=\s*{_QUOTED_TAG}", source, re.MULTILINE)
    return match[1] if match else None


def _etcd_tag(source: str, minor: int) -> str | None:
    """Return the tag of etcd for a minor version of Kubernetes or, as kubeadm does, for the newest one before it."""
    # kubeadm uses this table. Its constant DefaultEtcdVersion can be older.
    table = re.search(r"^\s*SupportedEtcdVersion\s*=\s*map\[uint8\]string\{([^}]*)\}", source, re.MULTILINE)
    if table is None:
        return None
    rows = re.findall(rf"^\s*([0-9]{{1,3}}):\s*{_QUOTED_TAG}", table[1], re.MULTILINE)
    tags: dict[int, str] = {int(row_minor): tag for row_minor, tag in rows if int(row_minor) <= minor}
    return tags[max(tags)] if tags else None
