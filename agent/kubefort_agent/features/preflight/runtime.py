"""Check that the container runtime is installed, serves CRI, and uses the same cgroup driver as kubelet."""

import re

from kubefort import findings
from kubefort.kubeadm.names import components_of
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check

from kubefort_agent.core.components.component import Context
from kubefort_agent.core.components.kubelet import DEFAULTS
from kubefort_agent.core.components.runtime import cgroup_driver as kubelets_cgroup_driver
from kubefort_agent.system import Host, facts, unit_files
from kubefort_agent.system.packages import install_command

_KUBELET_DRIVER = re.compile(r"^[^#\n]*--cgroup-driver[= ](\w+)", re.MULTILINE)


async def runtime(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that containerd is running, if it is installed (kubeadm: CRI)."""
    state = await host.systemd.show("containerd.service")
    message = f"containerd.service is {state.active} and will be started"
    return [findings.CRI.check(message)] if state.exists and not state.running else []


async def cgroup_driver(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that kubelet and containerd use the same cgroup driver. A mismatch kills pods later, under load."""
    host_facts = await facts.gather(host.root)
    wanted = kubelets_cgroup_driver(Context(spec, host_facts))
    defaults_file = DEFAULTS.get(host_facts.os_family, "/etc/default/kubelet")
    configured = _KUBELET_DRIVER.findall(unit_files.read(host.root, defaults_file))
    if all(driver == wanted for driver in configured):
        return []
    message = f"{defaults_file} sets a different cgroup driver for kubelet (containerd uses {wanted})"
    hint = f"sed -Ei 's/--cgroup-driver[= ]\\w+//' {defaults_file}"
    return [Check("CgroupDriver", "error", message, hint)]


async def docker(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that Docker is installed if a component uses the docker run mode. The agent starts it if needed."""
    names = [name for name in components_of(spec.node.role) if spec.cluster.component(name).run_mode == "docker"]
    if not names or (await host.systemd.show("docker.service")).exists:
        return []
    message = f"docker.service not found, but run mode docker is set for {', '.join(names)}; bundles have no Docker"
    return [Check("Docker", "error", message, install_command(host, "docker", debian="docker.io", el="docker-ce"))]


CHECKS = {"CRI": runtime, "CgroupDriver": cgroup_driver, "Docker": docker}
