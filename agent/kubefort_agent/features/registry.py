"""The list of everything that runs next to the reconciler."""

from kubefort_agent.core.link.identity import IdentityWatcher
from kubefort_agent.core.watchers.conditions import ConditionWatcher
from kubefort_agent.core.watchers.watcher import HostWatcher
from kubefort_agent.features.bgp.before_shutdown import ShutdownWatcher
from kubefort_agent.features.bgp.session_status import BgpWatcher
from kubefort_agent.features.healing.kubelet_state import KubeletWatcher
from kubefort_agent.features.healing.leader_leases import LeaderLeaseWatcher
from kubefort_agent.features.healing.pod_leftovers import LeftoverWatcher
from kubefort_agent.features.healing.policy_enforcer import PolicyEnforcerWatcher
from kubefort_agent.features.healing.runtime_damage import ContainerdWatcher, DockerWatcher
from kubefort_agent.features.health.certificates import CertificateWatcher
from kubefort_agent.features.health.disks import DiskWatcher, EtcdDataWatcher
from kubefort_agent.features.health.etcd_metrics import EtcdMetricsWatcher
from kubefort_agent.features.health.host_health import HealthWatcher
from kubefort_agent.features.health.kept_data import KeptDataWatcher
from kubefort_agent.features.health.owner_settings import SettingsWatcher
from kubefort_agent.features.health.runtime_versions import RuntimeWatcher
from kubefort_agent.features.health.unit_files import UnitFileWatcher
from kubefort_agent.features.reboot.boot_event import BootWatcher
from kubefort_agent.features.reboot.required import RebootWatcher
from kubefort_agent.features.service_addresses.address_status import ServiceAddressWatcher
from kubefort_agent.features.service_addresses.forwarding import ForwardingWatcher
from kubefort_agent.features.shutdown.stop_orders import StopOrderWatcher
from kubefort_agent.features.virtual_ip.vip_status import VipWatcher

WATCHERS: tuple[type[HostWatcher], ...] = (
    ConditionWatcher,
    IdentityWatcher,
    KubeletWatcher,
    ContainerdWatcher,
    DockerWatcher,
    LeaderLeaseWatcher,
    LeftoverWatcher,
    PolicyEnforcerWatcher,
    HealthWatcher,
    CertificateWatcher,
    DiskWatcher,
    EtcdDataWatcher,
    KeptDataWatcher,
    EtcdMetricsWatcher,
    SettingsWatcher,
    UnitFileWatcher,
    RuntimeWatcher,
    RebootWatcher,
    BootWatcher,
    VipWatcher,
    ServiceAddressWatcher,
    ForwardingWatcher,
    BgpWatcher,
    ShutdownWatcher,
    StopOrderWatcher,
)
