"""The fields of KubeletConfiguration and KubeProxyConfiguration, and a check of their names and types.

Both components only log a field that they do not know, so a typo would silently have no effect. The tables list the
fields of the released binaries up to 1.34; later fields are from the API reference. The few that went before 1.29
stay, because the configuration of an adopted cluster can still have them.
"""

import difflib
import json
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

from kubefort.config.problem import ConfigProblem
from kubefort.kubeadm.documents import seconds

NEWEST = 36
"""A later minor version may have fields that the tables lack."""

Table = Mapping[str, str]
"""Type → paths. In a path, * is any key and [] any item. A suffix :N says that versions before 1.N lack the field."""

KUBELET: Table = {
    "bool": (
        "authentication.anonymous.enabled authentication.webhook.enabled cgroupsPerQOS cpuCFSQuota "
        "enableContentionProfiling enableControllerAttachDetach enableDebugFlagsHandler enableDebuggingHandlers "
        "enableProfilingHandler enableServer enableSystemLogHandler enableSystemLogQuery failCgroupV1:31 "
        "failSwapOn featureGates.* kernelMemcgNotification localStorageCapacityIsolation logging.sanitization "
        "makeIPTablesUtilChains mergeDefaultEvictionSettings:33 protectKernelDefaults registerNode "
        "rotateCertificates runOnce seccompDefault serializeImagePulls serverTLSBootstrap singleProcessOOMKill:32"
    ),
    "int": (
        "containerLogMaxFiles containerLogMaxWorkers:30 eventBurst eventRecordQPS evictionMaxPodGracePeriod "
        "healthzPort imageGCHighThresholdPercent imageGCLowThresholdPercent iptablesDropBit iptablesMasqueradeBit "
        "kubeAPIBurst kubeAPIQPS logging.verbosity logging.vmodule.[].verbosity maxOpenFiles "
        "maxParallelImagePulls maxPods nodeLeaseDurationSeconds nodeStatusMaxImages oomScoreAdj podPidsLimit "
        "podsPerCore port readOnlyPort registryBurst registryPullQPS reservedMemory.[].numaNode "
        "shutdownGracePeriodByPodPriority.[].priority "
        "shutdownGracePeriodByPodPriority.[].shutdownGracePeriodSeconds tracing.samplingRatePerMillion "
        "userNamespaces.idsPerPod:33"
    ),
    "float": ("memoryThrottlingFactor"),
    "duration": (
        "authentication.webhook.cacheTTL authorization.webhook.cacheAuthorizedTTL "
        "authorization.webhook.cacheUnauthorizedTTL containerLogMonitorInterval:30 cpuCFSQuotaPeriod "
        "cpuManagerReconcilePeriod crashLoopBackOff.maxContainerRestartPeriod:32 evictionPressureTransitionPeriod "
        "fileCheckFrequency httpCheckFrequency imageMaximumGCAge imageMinimumGCAge nodeStatusReportFrequency "
        "nodeStatusUpdateFrequency runtimeRequestTimeout shutdownGracePeriod shutdownGracePeriodCriticalPods "
        "streamingConnectionIdleTimeout syncFrequency volumeStatsAggPeriod"
    ),
    "str": (
        "address allowedUnsafeSysctls.[] apiVersion authentication.x509.clientCAFile authorization.mode cgroupDriver "
        "cgroupRoot clusterDNS.[] clusterDomain configMapAndSecretChangeDetectionStrategy containerLogMaxSize "
        "containerRuntimeEndpoint contentType cpuManagerPolicy cpuManagerPolicyOptions.* "
        "enforceNodeAllocatable.[] evictionHard.* evictionMinimumReclaim.* evictionSoft.* evictionSoftGracePeriod.* "
        "hairpinMode healthzBindAddress imagePullCredentialsVerificationPolicy:33 imageServiceEndpoint kind "
        "kubeReserved.* kubeReservedCgroup kubeletCgroups logging.format logging.vmodule.[].filePattern "
        "memoryManagerPolicy memoryReservationPolicy:36 memorySwap.swapBehavior podCIDR podLogsDir:30 "
        "preloadedImagesVerificationAllowlist.[]:33 providerID qosReserved.* registerWithTaints.[].effect "
        "registerWithTaints.[].key registerWithTaints.[].value reservedSystemCPUs resolvConf "
        "showHiddenMetricsForVersion staticPodPath staticPodURL staticPodURLHeader.*.[] systemCgroups "
        "systemReserved.* systemReservedCgroup tlsCertFile tlsCipherSuites.[] tlsMinVersion tlsPrivateKeyFile "
        "topologyManagerPolicy topologyManagerPolicyOptions.* topologyManagerScope tracing.endpoint "
        "volumePluginDir"
    ),
    "any": ("logging.flushFrequency logging.options registerWithTaints.[].timeAdded reservedMemory.[].limits.*"),
}

KUBE_PROXY: Table = {
    "bool": (
        "bindAddressHardFail conntrack.tcpBeLiberal enableProfiling featureGates.* iptables.localhostNodePorts "
        "iptables.masqueradeAll ipvs.strictARP nftables.masqueradeAll windowsRunAsService:31"
    ),
    "int": (
        "clientConnection.burst conntrack.maxPerCore conntrack.min iptables.masqueradeBit logging.verbosity "
        "logging.vmodule.[].verbosity nftables.masqueradeBit oomScoreAdj"
    ),
    "float": ("clientConnection.qps"),
    "duration": (
        "configSyncPeriod conntrack.tcpCloseWaitTimeout conntrack.tcpEstablishedTimeout conntrack.udpStreamTimeout "
        "conntrack.udpTimeout iptables.minSyncPeriod iptables.syncPeriod ipvs.minSyncPeriod ipvs.syncPeriod "
        "ipvs.tcpFinTimeout ipvs.tcpTimeout ipvs.udpTimeout nftables.minSyncPeriod nftables.syncPeriod "
        "udpIdleTimeout"
    ),
    "str": (
        "apiVersion bindAddress clientConnection.acceptContentTypes clientConnection.contentType "
        "clientConnection.kubeconfig clusterCIDR detectLocal.bridgeInterface detectLocal.interfaceNamePrefix "
        "detectLocalMode healthzBindAddress hostnameOverride ipvs.excludeCIDRs.[] ipvs.scheduler kind "
        "logging.format logging.vmodule.[].filePattern metricsBindAddress mode nodePortAddresses.[] portRange "
        "showHiddenMetricsForVersion"
    ),
    "any": ("logging.flushFrequency logging.options winkernel"),
}


class _ValueType(NamedTuple):
    description: str
    accepts: Callable[[object], bool]


_TYPES = {
    "bool": _ValueType("true or false", lambda value: isinstance(value, bool)),
    "int": _ValueType("an integer", lambda value: type(value) is int),
    "float": _ValueType("a number", lambda value: type(value) in (int, float)),
    "str": _ValueType("a string (put a number in quotes)", lambda value: isinstance(value, str)),
    "duration": _ValueType("a duration such as 30s or 1h30m", lambda value: seconds(value) is not None),
    "any": _ValueType("anything", lambda _: True),
}


class _Leaf(NamedTuple):
    """A field that holds a value. `first_minor` is the version that added it, or None if every version has it."""

    type: _ValueType
    first_minor: int | None


_Schema = dict[str, Any]
"""Key → a _Leaf or another _Schema. The key "*" stands for any key, and "[]" for the items of a list."""


def check(document: Mapping[str, object], table: Table, minor: int) -> Iterator[ConfigProblem]:
    """Yield the unknown fields and the values of a wrong type. Null is valid for every field."""
    return _mapping_problems(document, _build_schema(table), "", minor)


def _build_schema(table: Table) -> _Schema:
    """Turn the paths of a table into nested dictionaries."""
    schema: _Schema = {}
    for type_name, entries in table.items():
        for entry in entries.split():
            path, _, first_minor = entry.partition(":")
            *parents, key = path.split(".")
            section = schema
            for parent in parents:
                section = section.setdefault(parent, {})
            section[key] = _Leaf(_TYPES[type_name], int(first_minor) if first_minor else None)
    return schema


def _value_problems(value: object, schema: _Schema | _Leaf, path: str, minor: int) -> Iterator[ConfigProblem]:
    """Check the value at `path`, and everything in it, against its part of the schema."""
    if isinstance(schema, _Leaf):
        if not schema.type.accepts(value):
            yield _wrong_type(path, schema.type.description, value)
        elif schema.first_minor is not None and minor < schema.first_minor:
            yield ConfigProblem(path, f"has no effect before Kubernetes 1.{schema.first_minor}", "warning")
    elif "[]" in schema:
        if isinstance(value, list):
            for index, item in enumerate(value):
                yield from _value_problems(item, schema["[]"], f"{path}[{index}]", minor)
        else:
            yield _wrong_type(path, "a list", value)
    elif isinstance(value, Mapping):
        yield from _mapping_problems(value, schema, f"{path}.", minor)
    else:
        yield _wrong_type(path, "a mapping (key: value)", value)


def _mapping_problems(
    mapping: Mapping[str, object], schema: _Schema, prefix: str, minor: int
) -> Iterator[ConfigProblem]:
    """Check each field of a mapping. The path of a field is `prefix` followed by its key."""
    for key, value in mapping.items():
        path = f"{prefix}{key}"
        field_schema = schema.get(key, schema.get("*"))  # "*" stands for any key
        if field_schema is None:
            similar = difflib.get_close_matches(str(key), schema, n=1, cutoff=0.75)
            message = f"unknown field; did you mean {similar[0]}?" if similar else "unknown field"
            # A version that is newer than the tables may have added the field.
            tables_cover_version = minor <= NEWEST
            yield ConfigProblem(path, message, "error" if tables_cover_version else "warning", at_key=True)
        elif value is not None:
            yield from _value_problems(value, field_schema, path, minor)


def _wrong_type(path: str, expected: str, value: object) -> ConfigProblem:
    return ConfigProblem(path, f"expected {expected}, found {json.dumps(value, default=str)}")
