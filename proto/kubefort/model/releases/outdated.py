"""The releases of Kubernetes, etcd, containerd and runc that are out of support or have a known serious fault.

A version that the tables do not cover gets no warning.
"""

import datetime
from typing import Literal, NamedTuple

from kubefort.model.releases.runtimes import numbers

Product = Literal["Kubernetes", "etcd", "containerd", "runc"]

END_OF_LIFE: dict[Product, dict[str, str]] = {
    "Kubernetes": {  # kubernetes.io/releases
        "1.29": "2025-02-28",
        "1.30": "2025-07-15",
        "1.31": "2025-11-11",
        "1.32": "2026-02-28",
        "1.33": "2026-06-28",
        "1.34": "2026-10-27",
        "1.35": "2027-02-28",
        "1.36": "2027-06-28",
        "1.37": "2027-10-28",
        "1.38": "2028-02-28",
    },
    "etcd": {"3.4": "2026-06-01"},  # etcd's CHANGELOG-3.4.md
    "containerd": {  # containerd's RELEASES.md, including extended support
        "1.6": "2025-08-23",
        "1.7": "2026-09-30",
        "2.0": "2027-03",
        "2.1": "2026-07-03",
        "2.2": "2026-11-06",
        "2.3": "2028-04-30",
        "2.4": "2027-05-16",
    },
    "runc": {  # runc's RELEASES.md: at the latest, support ends with the release of the third minor version after it
        "1.0": "2025-04-29",
        "1.1": "2025-11-28",
        "1.2": "2026-06-19",
        "1.3": "2026-11-27",
    },
}
"""Minor version → the last day of its support, or the last month if the project names no day."""


class KnownFault(NamedTuple):
    """A fault in the patches of a minor version before `fixed`. `published` is the date of the fix or the advisory."""

    product: Product
    fixed: str
    published: str
    description: str


_STALE_READS = "a fault that returns stale data after the process has paused"
_CONTAINERD_CVES = "known vulnerabilities, such as CVE-2026-53490"
_RUNC_CVES = "known vulnerabilities, such as CVE-2026-151720"
FAULTS = (
    KnownFault("Kubernetes", "1.36.3", "2026-07-14", "a memory leak in the kubelet (kubernetes#139823)"),
    KnownFault("etcd", "3.5.28", "2026-03-20", f"{_STALE_READS} (etcd#21421)"),
    KnownFault("etcd", "3.6.9", "2026-03-20", f"{_STALE_READS} (etcd#21417)"),
    KnownFault("etcd", "3.7.4", "2026-11-18", "a panic at its start on log entries that etcd 3.5 wrote (etcd#22804)"),
    KnownFault("containerd", "2.0.15", "2026-12-22", _CONTAINERD_CVES),
    KnownFault("containerd", "2.3.9", "2026-12-22", _CONTAINERD_CVES),
    KnownFault("containerd", "2.4.4", "2026-12-22", _CONTAINERD_CVES),
    KnownFault("runc", "1.4.5", "2026-12-17", _RUNC_CVES),
    KnownFault("runc", "1.5.4", "2026-12-17", _RUNC_CVES),
    KnownFault("runc", "1.6.1", "2026-12-17", _RUNC_CVES),
)


BACKPORTS = "a distribution's package can include later fixes"


def today() -> str:
    return datetime.datetime.now(datetime.UTC).date().isoformat()


def warning(product: Product, version: str) -> str | None:
    """Return why `version` should be replaced, or None. A distribution's suffix, as in 1.7.24~ds1, is ignored."""
    version_numbers = numbers(version)
    major_minor = version_numbers[:2]
    date = today()
    end_of_life = END_OF_LIFE[product].get(".".join(str(number) for number in major_minor))
    # The end is a day or only a month, so compare as much of the date as it has.
    if end_of_life is not None and date[: len(end_of_life)] > end_of_life:
        return f"{product} {version} is out of support (end of life: {end_of_life}), and gets no more upstream fixes"
    for fault in FAULTS:
        fixed_numbers = numbers(fault.fixed)
        is_same_minor = fault.product == product and fixed_numbers[:2] == major_minor
        if is_same_minor and version_numbers < fixed_numbers and date >= fault.published:
            return f"{product} {version} has {fault.description}, fixed in {fault.fixed}"
    return None
