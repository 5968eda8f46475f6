"""Flags and feature gates that newer minor versions removed. A component that is given one fails to start.

The sources are the Kubernetes changelogs and the list of removed feature gates. If the exact version is unknown, an
entry has the oldest minor version that was observed to reject it.

The entries before the oldest supported version stay: old guides and configurations still have these names, and a
feature gate in `kubelet` or `kubeProxy` is checked only against this table.
"""

from collections.abc import Iterator, Mapping
from fnmatch import fnmatchcase
from typing import NamedTuple

import msgspec

from kubefort.model.settings.cluster import (
    Cluster,
    ComponentSettings,
    HostKubelet,
    NodePool,
    arguments,
    as_flag_value,
    flag_values,
)
from kubefort.model.versions import parse

_LOGGING = dict.fromkeys(  # kubernetes#112120
    (
        "add-dir-header",
        "alsologtostderr",
        "log-backtrace-at",
        "log-dir",
        "log-file",
        "log-file-max-size",
        "logtostderr",
        "one-output",
        "skip-headers",
        "skip-log-headers",
        "stderrthreshold",
    ),
    26,
)


def _removed(minor: int, names: str) -> dict[str, int]:
    return dict.fromkeys(names.split(), minor)


REMOVED_FLAGS: Mapping[str, Mapping[str, int]] = {
    # component → flag → the first minor version that rejects the flag
    "kube-apiserver": {
        **_LOGGING,
        **_removed(24, "insecure-port insecure-bind-address kubelet-https"),
        **_removed(29, "experimental-logging-sanitization identity-lease-duration-seconds"),
        **_removed(29, "identity-lease-renew-interval-seconds master-service-namespace"),
        **_removed(31, "cloud-provider-gce-l7lb-src-cidrs"),
        **_removed(33, "cloud-config cloud-provider"),
    },
    "kube-controller-manager": {
        **_LOGGING,
        **_removed(24, "port address"),
        **_removed(25, "experimental-cluster-signing-duration"),
        **_removed(27, "enable-taint-manager pod-eviction-timeout"),
        **_removed(29, "deployment-controller-sync-period experimental-logging-sanitization"),
        **_removed(31, "volume-host-allow-local-loopback volume-host-cidr-denylist"),
        **_removed(37, "concurrent-service-syncs"),
    },
    "kube-scheduler": {
        **_LOGGING,
        **_removed(23, "algorithm-provider policy-config-file policy-configmap policy-configmap-namespace"),
        **_removed(23, "use-legacy-policy-config"),
        **_removed(24, "port address"),
        **_removed(29, "experimental-logging-sanitization hard-pod-affinity-symmetric-weight lock-object-name"),
        **_removed(29, "lock-object-namespace scheduler-name"),
    },
    "kubelet": {
        **_LOGGING,
        **_removed(24, "cni-bin-dir cni-cache-dir cni-conf-dir network-plugin network-plugin-mtu dynamic-config-dir"),
        **_removed(24, "image-pull-progress-deadline"),
        **_removed(27, "container-runtime"),
        **_removed(29, "chaos-chance docker docker-endpoint docker-env-metadata-whitelist docker-only docker-root"),
        **_removed(29, "docker-tls docker-tls-ca docker-tls-cert docker-tls-key enable-cadvisor-json-endpoints"),
        **_removed(29, "experimental-bootstrap-kubeconfig experimental-check-node-capabilities-before-mount"),
        **_removed(29, "experimental-kernel-memcg-notification experimental-logging-sanitization"),
        **_removed(29, "master-service-namespace non-masquerade-cidr really-crash-for-testing"),
        **_removed(29, "redirect-container-streaming seccomp-profile-root"),
        **_removed(30, "azure-container-registry-config"),
        **_removed(31, "iptables-drop-bit iptables-masquerade-bit keep-terminated-pod-volumes"),
        **_removed(34, "cloud-config register-schedulable"),
        **_removed(35, "pod-infra-container-image"),
        # cAdvisor's flags, kubernetes#139870
        **_removed(37, "application-metrics-count-limit boot-id-file container-hints containerd containerd-namespace"),
        **_removed(37, "enable-load-reader event-storage-age-limit event-storage-event-limit"),
        **_removed(37, "global-housekeeping-interval log-cadvisor-usage machine-id-file"),
        **_removed(37, "storage-driver-buffer-duration storage-driver-db storage-driver-host storage-driver-password"),
        **_removed(37, "storage-driver-secure storage-driver-table storage-driver-user"),
    },
    "kube-proxy": {
        **_LOGGING,
        **_removed(29, "udp-timeout"),
        **_removed(31, "proxy-port-range"),
        **_removed(36, "port cleanup-ipvs"),
    },
}

_FEATURE_GATES = {
    21: """
        HyperVContainer ServiceLoadBalancerFinalizer SupportIPVSProxyMode TaintBasedEvictions WindowsGMSA
        WindowsRunAsUserName
    """,
    22: """
        AttachVolumeLimit BlockVolume CSIBlockVolume CSIDriverRegistry CSIMigrationAWSComplete
        CSIMigrationAzureDiskComplete CSIMigrationAzureFileComplete CSIMigrationGCEComplete
        CSIMigrationOpenStackComplete EvenPodsSpread RotateKubeletClientCertificate TokenRequest TokenRequestProjection
        VolumePVCDataSource
    """,
    23: """
        BalanceAttachedNodeVolumes CRIContainerLogRotation CSIMigrationvSphereComplete CSINodeInfo
        ExternalPolicyForExternalIP LegacyNodeRoleBehavior NodeDisruptionExclusion RootCAConfigMap RunAsGroup
        SCTPSupport ServiceAppProtocol ServiceNodeExclusion ServiceTopology Sysctls VolumeSnapshotDataSource
    """,
    24: """
        BoundServiceAccountTokenVolume CronJobControllerV2 EnableEquivalenceClassCache NamespaceDefaultLabelName
        NodeLease ServiceAccountIssuerDiscovery StartupProbe SupportNodePidsLimit SupportPodPidsLimit
    """,
    25: """
        CSIServiceAccountToken EndpointSlice EndpointSliceNodeName EndpointSliceProxying GenericEphemeralVolume
        HugePageStorageMediumSize IPv6DualStack ImmutableEphemeralVolumes IngressClassNamespacedParams RuntimeClass
        SetHostnameAsFQDN StorageObjectInUseProtection StreamingProxyRedirects TTLAfterFinished ValidateProxyRedirects
        VolumeSubpath VolumeSubpathEnvExpansion WarningHeaders WindowsEndpointSliceProxying
    """,
    26: """
        AllowInsecureBackendProxy CSIMigrationOpenStack CSIVolumeFSGroupPolicy CSRDuration ConfigurableFSGroupPolicy
        DefaultPodTopologySpread DynamicKubeletConfig IndexedJob NonPreemptingPriority PodAffinityNamespaceSelector
        PodDisruptionBudget PodOverhead PreferNominatedNode SelectorIndex ServiceLBNodePortControl
        ServiceLoadBalancerClass SuspendJob
    """,
    27: """
        CSIInlineVolume CSIMigration CSIMigrationAWS CSIMigrationAzureDisk ControllerManagerLeaderMigration
        EphemeralContainers ExpandCSIVolumes ExpandInUsePersistentVolumes ExpandPersistentVolumes IdentifyPodOS
        LocalStorageCapacityIsolation NetworkPolicyEndPort StatefulSetMinReadySeconds
    """,
    28: """
        AdvancedAuditing CSIMigrationGCE CSIStorageCapacity DelegateFSGroupToCSIDriver DevicePlugins
        DisableAcceleratorUsageMetrics DryRun EndpointSliceTerminatingCondition MixedProtocolLBService
        NetworkPolicyStatus PodHasNetworkCondition PodSecurity ServiceIPStaticSubrange ServiceInternalTrafficPolicy
        UserNamespacesStatelessPodsSupport WindowsHostProcessContainers
    """,
    29: """
        CSIMigrationvSphere CronJobTimeZone DaemonSetUpdateSurge DownwardAPIHugePages GRPCContainerProbe
        JobMutableNodeSchedulingDirectives JobTrackingWithFinalizers KubeletCredentialProviders
        LegacyServiceAccountTokenNoAutoGeneration MultiCIDRRangeAllocator OpenAPIV3 ProbeTerminationGracePeriod
        RetroactiveDefaultStorageClass SeccompDefault TopologyManager
    """,
    30: """
        APISelfSubjectReview CSIMigrationAzureFile ExpandedDNSConfig ExperimentalHostUserNamespaceDefaulting
        IPTablesOwnershipCleanup KubeletPodResources KubeletPodResourcesGetAllocatable LegacyServiceAccountTokenTracking
        MinimizeIPTablesRestore ProxyTerminatingEndpoints RemoveSelfLink SecurityContextDeny
    """,
    31: """
        APIPriorityAndFairness CSIMigrationRBD CSINodeExpandSecret ConsistentHTTPGetHandlers
        CustomResourceValidationExpressions DefaultHostNetworkHostPortsInPodTemplates InTreePluginAWSUnregister
        InTreePluginAzureDiskUnregister InTreePluginAzureFileUnregister InTreePluginGCEUnregister
        InTreePluginOpenStackUnregister InTreePluginRBDUnregister InTreePluginvSphereUnregister JobReadyPods
        ReadWriteOncePod ServiceNodePortStaticSubrange SkipReadOnlyValidationGCE
    """,
    32: """
        CloudDualStackNodeIPs DRAControlPlaneController HPAContainerMetrics KMSv2 KMSv2KDF
        LegacyServiceAccountTokenCleanUp MinDomainsInPodTopologySpread NewVolumeManagerReconstruction
        NodeOutOfServiceVolumeDetach PodHostIPs ServerSideApply ServerSideFieldValidation StableLoadBalancerNodeSet
        ValidatingAdmissionPolicy ZeroLimitedNominalConcurrencyShares
    """,
    33: """
        APIListChunking AdmissionWebhookMatchConditions AggregatedDiscoveryEndpoint AppArmor AppArmorFields CPUManager
        DisableCloudProviders DisableKubeletCloudCredentialProviders EfficientWatchResumption JobPodFailurePolicy
        KubeProxyDrainingTerminatingNodes PDBUnhealthyPodEvictionPolicy PersistentVolumeLastPhaseTransitionTime
        RemainingItemCount VolumeCapacityPriority WatchBookmark
    """,
    34: """
        DevicePluginCDIDevices ElasticIndexedJob LegacySidecarContainers PodDisruptionConditions StatefulSetStartOrdinal
    """,
    35: """
        AllowServiceLBStatusOnNonLB ComponentSLIs KubeletConfigDropInDir LoadBalancerIPMode PodIndexLabel
        SizeMemoryBackedVolumes StatefulSetAutoDeletePVC StrictCostEnforcementForVAP StrictCostEnforcementForWebhooks
        UserNamespacesPodSecurityStandards
    """,
    36: """
        CSIMigrationPortworx HonorPVReclaimPolicy InTreePluginPortworxUnregister MemoryManager
        ServiceTrafficDistribution StructuredAuthorizationConfiguration TopologyAwareHints
    """,
    37: """
        APIServerTracing AnonymousAuthConfigurableEndpoints AnyVolumeDataSource AuthorizeNodeWithSelectors
        AuthorizeWithSelectors BtreeWatchCache ConsistentListFromCache GangScheduling JobBackoffLimitPerIndex
        JobPodReplacementPolicy JobSuccessPolicy LogarithmicScaleDown OrderedNamespaceDeletion PodLifecycleSleepAction
        PodLifecycleSleepActionAllowZero PreventStaticPodAPIReferences RelaxedDNSSearchValidation
        ResilientWatchCacheInitialization RetryGenerateName SchedulerQueueingHints SidecarContainers
        StreamingCollectionEncodingToJSON StreamingCollectionEncodingToProtobuf StructuredAuthenticationConfiguration
        WorkloadAwarePreemption
    """,
    38: """
        AggregatedDiscoveryRemoveBetaType AllowOverwriteTerminationGracePeriodSeconds CRDValidationRatcheting
        CustomResourceFieldSelectors DisableAllocatorDualWrite DynamicResourceAllocation ExecProbeTimeout
        InPlacePodVerticalScaling JobManagedBy KubeletTracing MatchLabelKeysInPodAffinity MultiCIDRServiceAllocator
        NFTablesProxyMode NodeSwap PodGroupPreemptionPolicy PodSchedulingReadiness PreferSameTrafficDistribution
        RecoverVolumeExpansionFailure RecursiveReadOnlyMounts RelaxedEnvironmentVariableValidation
        SeparateTaintEvictionController ServiceAccountTokenJTI ServiceAccountTokenNodeBinding
        ServiceAccountTokenNodeBindingValidation ServiceAccountTokenPodNodeInfo SupplementalGroupsPolicy SystemdWatchdog
        WinDSR WinOverlay WindowsHostNetwork
    """,
}
_ADMISSION_PLUGINS = {  # kubernetes#98669, #124505
    21: "DenyEscalatingExec DenyExecOnPrivileged",
    25: "PodSecurityPolicy",
    30: "SecurityContextDeny",
    31: "PersistentVolumeLabel",
}


def _by_name(table: Mapping[int, str]) -> dict[str, int]:
    return {name: minor for minor, names in table.items() for name in names.split()}


REMOVED_VALUES: Mapping[str, Mapping[str, int]] = {
    # list-valued flag → item → the first minor version that rejects the item
    "feature-gates": _by_name(_FEATURE_GATES),
    "enable-admission-plugins": _by_name(_ADMISSION_PLUGINS),
    "disable-admission-plugins": _by_name(_ADMISSION_PLUGINS),
}


REMOVED_ETCD_FLAGS = {  # etcd.io/docs/v3.6/upgrades and etcd.io/docs/v3.7/upgrades
    (3, 6): ("enable-v2", "experimental-enable-v2v3", "proxy", "proxy-*"),
    (3, 7): ("experimental-*",),
}
"""The first etcd minor version that rejects them → patterns of flags."""

Gates = Mapping[str, int]
"""Feature gates that the table lacks → the minor version whose binary did not know the gate."""


_RemovedValues = Mapping[str, Mapping[str, int]]
"""A table in the form of REMOVED_VALUES."""


class _RemovedArgument(NamedTuple):
    """A removed item of a flag's list, as it was written, or the whole flag if `item` is None."""

    flag: str
    item: str | None


def is_removed(name: str, removed_in: Mapping[str, int], minor: int) -> bool:
    """Return whether Kubernetes 1.`minor` rejects `name`. `removed_in` maps names to the first version that does."""
    return name in removed_in and removed_in[name] <= minor


def in_version(cluster: Cluster, version: str | None = None, gates: Gates | None = None) -> Cluster:
    """Return the cluster at `version` (default: its own), without the extra arguments that this version has removed."""
    version = version or cluster.kubernetes_version
    minor = parse(version).minor
    removed_values = _removed_values(gates)
    components = {
        name: _without_removed_arguments(name, settings, minor, removed_values)
        for name, settings in cluster.components.items()
    }
    return msgspec.structs.replace(
        cluster,
        kubernetes_version=version,
        components=components,
        kubelet=_without_removed_gates(cluster.kubelet, minor, removed_values["feature-gates"]),
        kube_proxy=_without_removed_gates(cluster.kube_proxy, minor, removed_values["feature-gates"]),
        node_pools=tuple(pool_in_version(pool, version, gates) for pool in cluster.node_pools),
    )


def pool_in_version(pool: NodePool, version: str, gates: Gates | None = None) -> NodePool:
    """Return a pool without the kubelet flags and feature gates that `version` has removed."""
    settings = in_version(kubelet_only(pool.own_kubelet, version), gates=gates)
    flags = settings.component("kubelet").extra_args
    return msgspec.structs.replace(pool, kubelet=settings.kubelet, kubelet_extra_args=flags)


def kubelet_only(kubelet: HostKubelet, version: str) -> Cluster:
    """Return a cluster that has only the kubelet settings of a host or a pool, for functions that take a cluster."""
    return Cluster(version, kubelet=kubelet.fields, components={"kubelet": ComponentSettings(extra_args=kubelet.flags)})


def _removed_values(gates: Gates | None) -> _RemovedValues:
    """Return REMOVED_VALUES, together with the feature gates that a binary did not know."""
    if not gates:
        return REMOVED_VALUES
    all_gates = {**gates, **REMOVED_VALUES["feature-gates"]}
    return {**REMOVED_VALUES, "feature-gates": all_gates}


def _without_removed_gates(document: dict[str, object], minor: int, removed_in: Gates) -> dict[str, object]:
    """Return a KubeletConfiguration or KubeProxyConfiguration without the gates that Kubernetes 1.`minor` lacks."""
    gates = document.get("featureGates")
    if not isinstance(gates, dict):
        return document
    remaining = {name: enabled for name, enabled in gates.items() if not is_removed(name, removed_in, minor)}
    return {**document, "featureGates": remaining}


def unknown(cluster: Cluster, version: str, gates: Gates | None = None) -> list[str]:
    """Describe each of the cluster's extra arguments that `version` has removed."""
    minor = parse(version).minor
    removed_values = _removed_values(gates)
    descriptions = []
    for component, settings in cluster.components.items():
        for flag, item in _removed_arguments(component, settings, minor, removed_values):
            argument = f"--{flag}={item}" if item else f"--{flag}"
            descriptions.append(f"{argument} of {component}")

    for component, document in (("kubelet", cluster.kubelet), ("kube-proxy", cluster.kube_proxy)):
        given_gates = document.get("featureGates")
        if not isinstance(given_gates, dict):
            continue
        for gate in given_gates:
            if is_removed(gate, removed_values["feature-gates"], minor):
                descriptions.append(f"featureGates.{gate} of {component}")

    for pool in cluster.node_pools:
        for description in unknown(kubelet_only(pool.own_kubelet, version), version, gates):
            descriptions.append(f"{description} in the pool {pool.name}")
    return descriptions


def removed_from_etcd(cluster: Cluster, version: tuple[int, ...]) -> list[str]:
    """Return the cluster's extra arguments of etcd that etcd `version` is known to reject."""
    patterns: list[str] = []
    for removed_in, removed_patterns in REMOVED_ETCD_FLAGS.items():
        if version >= removed_in:
            patterns += removed_patterns
    given = dict(arguments(cluster.component("etcd").extra_args))
    return [f"--{flag}" for flag in given if any(fnmatchcase(flag, pattern) for pattern in patterns)]


def _removed_arguments(
    component: str, settings: ComponentSettings, minor: int, removed_values: _RemovedValues
) -> Iterator[_RemovedArgument]:
    """Yield the flags and list items in a component's extra arguments that Kubernetes 1.`minor` rejects."""
    for flag, value in arguments(settings.extra_args):
        if is_removed(flag, REMOVED_FLAGS.get(component, {}), minor):
            yield _RemovedArgument(flag, item=None)
        for item in value.split(","):
            name = item.partition("=")[0].strip()
            if is_removed(name, removed_values.get(flag, {}), minor):
                yield _RemovedArgument(flag, item)


def _without_removed_arguments(
    component: str, settings: ComponentSettings, minor: int, removed_values: _RemovedValues
) -> ComponentSettings:
    """Return the settings without the removed flags and list items. A flag whose list becomes empty is dropped too."""
    removed = set(_removed_arguments(component, settings, minor, removed_values))
    extra_args = dict(settings.extra_args)
    for flag in {argument.flag for argument in removed}:
        is_whole_flag_removed = _RemovedArgument(flag, item=None) in removed
        if is_whole_flag_removed:
            del extra_args[flag]
            continue
        remaining_values = []
        for value in flag_values(extra_args[flag]):
            remaining = ",".join(item for item in value.split(",") if _RemovedArgument(flag, item) not in removed)
            if remaining:
                remaining_values.append(remaining)
        if remaining_values:
            extra_args[flag] = as_flag_value(remaining_values)
        else:
            del extra_args[flag]
    return msgspec.structs.replace(settings, extra_args=extra_args)
