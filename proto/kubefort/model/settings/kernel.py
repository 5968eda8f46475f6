"""The spellings of `sysctls` and `kernelModules`, and what a host gets from these settings. No I/O."""

from collections.abc import Iterable, Mapping

from kubefort.model.settings.cluster import Cluster

_SWAP_SEPARATORS = str.maketrans("./", "/.")


def sysctl_parts(name: str) -> list[str]:
    """Split the name of a kernel parameter into the parts of its path below /proc/sys.

    As in sysctl(8), the first separator decides. If it is a dot, a slash stands for a dot within a part, so that
    net.ipv4.conf.eth0/1.rp_filter is net/ipv4/conf/eth0.1/rp_filter.
    """
    starts_with_slashes = "/" in name.partition(".")[0]
    path = name if starts_with_slashes else name.translate(_SWAP_SEPARATORS)
    return path.split("/")


def sysctl_name(name: str) -> str:
    """Return the one spelling of a parameter that Kubefort uses: with dots, or with slashes if a part has a dot."""
    parts = sysctl_parts(name)
    separator = "/" if any("." in part for part in parts) else "."
    return separator.join(parts)


def sysctl_value(value: str) -> str:
    """Return a value with single spaces between its words."""
    return " ".join(value.split())


def merged_sysctls(*layers: Mapping[str, str | None]) -> dict[str, str]:
    """Return the parameters that are set, in their usual spelling. A later layer overrides, and its None unsets."""
    merged: dict[str, str] = {}
    for layer in layers:
        for name, value in layer.items():
            if value is None:
                merged.pop(sysctl_name(name), None)
            else:
                merged[sysctl_name(name)] = sysctl_value(value)
    return merged


def module_names(names: Iterable[str]) -> tuple[str, ...]:
    """Return each module once, as the kernel spells it. modprobe accepts a dash for an underscore."""
    return tuple(dict.fromkeys(name.replace("-", "_") for name in names))


def chosen_modules(cluster: Cluster) -> tuple[str, ...]:
    """Return the modules that a host loads for `kernelModules` and `sysctls`."""
    names = list(cluster.kernel_modules)
    # Every node gets this module with its first firewall rule, but that is after its parameters are set.
    if any(name.startswith("net.netfilter.nf_conntrack_") for name in merged_sysctls(cluster.sysctls)):
        names.append("nf_conntrack")
    return module_names(names)
