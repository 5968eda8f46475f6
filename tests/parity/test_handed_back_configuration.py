"""From what a hand-back leaves, the real kubeadm writes the static pods that the agent has been running."""

import pytest
import yaml
from kfctl.actions.adoption.adopt_pods import adopt_component
from kubefort.kubeadm.flags import HOST_ADDRESS
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS
from kubefort.model.hosts.spec import EtcdMembership, HandBackSpec, Node, NodeSpec
from kubefort.model.settings import defaults
from kubefort.model.settings.cluster import Cluster, ComponentSettings, HostFile, Volume
from kubefort.system.paths import MANIFESTS
from kubefort_agent.core.components import component, kubelet
from kubefort_agent.core.components.component import Context
from kubefort_agent.core.runmodes.static_pod import manifest
from kubefort_agent.features.hand_back.kubeadm_patches import patches
from kubefort_agent.system.facts import HostFacts
from kubefort_coordinator.features.hand_back import config_maps
from msgspec.structs import replace

from tests.lab.artifacts import CURRENT, OLDEST, fetch_binaries
from tests.lab.shell import run
from tests.support.parity import sample
from tests.support.parity.kubeadm_output import ADDRESS, ENDPOINT, NODE, configuration

POLICY = "/etc/audit/policy.yaml"
FACTS = HostFacts(containerd_version="1.7.24", os_family="debian", cpus=4, memory=8 << 30)
DEFAULT = Cluster(CURRENT, endpoint=ENDPOINT, encryption_at_rest=True, deny_external_ips=True)
CUSTOMIZED = replace(
    DEFAULT,
    profile="cis",
    pod_subnets=("10.244.0.0/24",),
    files=(HostFile(POLICY, content="{}"),),
    components={
        "kube-apiserver": ComponentSettings(
            extra_args={
                "audit-policy-file": POLICY,
                "enable-admission-plugins": "AlwaysPullImages",
                "api-audiences": ("a", "b"),
            },
            extra_envs={"GOGC": "50"},
        ),
        "kube-scheduler": ComponentSettings(patch={"spec": {"containers": [{"name": "kube-scheduler", "tty": True}]}}),
        "etcd": ComponentSettings(
            extra_args={"listen-metrics-urls": f"http://127.0.0.1:2381,http://{HOST_ADDRESS}:2381"},
            extra_volumes=(Volume("backups", "/srv/backups", "/backups", read_only=False),),
        ),
    },
)
DIFFERENT_ON_PURPOSE = {
    "initial-cluster",  # these two matter only for a member without data
    "initial-cluster-state",
    "snapshot-count",  # kubeadm's own tuning
    "kubelet-certificate-authority",  # see docs/tasks/hand-back.md
    "node-cidr-mask-size",  # only for kubeadm's validation
}


def handed_back(cluster):
    """Return the host's context and the ClusterConfiguration."""
    artifacts = sample.artifacts(cluster.kubernetes_version)
    spec = NodeSpec(
        generation=1,
        cluster=cluster,
        node=Node(NODE, ADDRESS, "control-plane"),
        stage="node",
        etcd=EtcdMembership(((NODE, f"https://{ADDRESS}:2380"),), "new"),
        artifacts=artifacts,
        defaults_version=defaults.CURRENT,
        hand_back=HandBackSpec("released", config_maps.kubelet_configuration(cluster, cgroup_version=2)),
    )
    return Context(spec, FACTS), config_maps.cluster_configuration(cluster, artifacts, defaults.CURRENT)


def run_kubeadm(root, context, cluster_config):
    spec = context.spec
    version = spec.cluster.kubernetes_version
    for name in ("patches", "tmp", "proc", "etc/ssl/certs"):
        (root / name).mkdir(parents=True)
    for name, patch in patches(spec, kubelet.configuration(context), selinux=False).items():
        (root / "patches" / name).write_text(yaml.safe_dump(patch))
    init_config, _ = yaml.safe_load_all(configuration(version))
    init_config["patches"] = {"directory": "/patches"}
    (root / "config.yaml").write_text(yaml.safe_dump_all([init_config, cluster_config, spec.hand_back.kubelet]))
    for phase in ("control-plane all", "etcd local", "kubelet-start"):
        flags = ("--config=/config.yaml", f"--rootfs={root}")
        run(fetch_binaries(version) / "kubeadm", "init", "phase", *phase.split(), *flags, timeout=120)


def effective(pod):
    """Return what decides the behavior of a pod's container."""
    (container,) = pod["spec"]["containers"]
    flags = {}
    for word in container["command"][1:]:
        name, _, value = word.removeprefix("--").partition("=")
        # Of the flags here, only this one adds up. For the others, the last value counts.
        flags[name] = {*flags.get(name, ()), value} if name == "api-audiences" else value
    sources = {volume["name"]: volume["hostPath"]["path"] for volume in pod["spec"]["volumes"]}
    mounts = {
        (sources[mount["name"]], mount["mountPath"], mount.get("readOnly")) for mount in container["volumeMounts"]
    }
    return {
        "image": container["image"],
        "flags": {name: value for name, value in flags.items() if name not in DIFFERENT_ON_PURPOSE},
        # kubeadm mounts these only if they exist.
        "mounts": {mount for mount in mounts if "ca-certificates" not in mount[0]},
        "env": [variable for variable in container.get("env", ()) if "proxy" not in variable["name"].lower()],
        "tty": container.get("tty"),
    }


@pytest.mark.parametrize("version", [CURRENT, OLDEST])
@pytest.mark.parametrize("cluster", [DEFAULT, CUSTOMIZED], ids=["default", "customized"])
def test_kubeadm_writes_the_same_pods_and_kubelet_settings(cluster, version, tmp_path):
    context, cluster_config = handed_back(replace(cluster, kubernetes_version=version))
    run_kubeadm(tmp_path, context, cluster_config)
    for name in CONTROL_PLANE_COMPONENTS:
        theirs = yaml.safe_load((tmp_path / MANIFESTS.relative_to("/") / f"{name}.yaml").read_text())
        assert effective(theirs) == effective(manifest(component(name, context), context))

    theirs = yaml.safe_load((tmp_path / "var/lib/kubelet/config.yaml").read_text())
    ours = kubelet.configuration(context)
    for field in ("systemReserved", "resolvConf", "podPidsLimit", "shutdownGracePeriod", "cgroupDriver"):
        assert theirs[field] == ours[field]
    assert not {"serverTLSBootstrap", "tlsCertFile"} & theirs.keys()


def test_an_adoption_before_the_first_kubeadm_upgrade_keeps_the_mounts_of_files():
    context, cluster_config = handed_back(CUSTOMIZED)
    pod = manifest(component("kube-apiserver", context), context)
    pod["spec"]["nodeName"] = NODE
    adopted = adopt_component("kube-apiserver", cluster_config["apiServer"], [pod], CUSTOMIZED, {NODE: ADDRESS})
    assert POLICY in {volume["hostPath"] for volume in adopted.settings["extraVolumes"]}
