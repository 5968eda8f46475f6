"""Tell which Helm release an object belongs to. Pure."""

from kubefort.model.document import Object
from kubefort.model.text import printable


def release_of(live: Object) -> str | None:
    """Return the Helm release that owns an object, as NAMESPACE/NAME, or None if there is none."""
    annotations = live["metadata"].get("annotations") or {}
    name = annotations.get("meta.helm.sh/release-name")
    if not name:
        return None
    namespace = annotations.get("meta.helm.sh/release-namespace") or live["metadata"].get("namespace", "")
    return printable(f"{namespace}/{name}", 120)
