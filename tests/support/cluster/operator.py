"""Run the commands that an operator would to build a cluster: install packages, `kfctl init`, `kfctl join`."""

import contextlib
import json
import platform
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from kubefort.migrations import last_release

from tests.lab import Host, Lab, bundle, each
from tests.lab.shell import LabError, until
from tests.support.cluster.background_command import BackgroundCommand
from tests.support.cluster.steps import Steps
from tests.support.paths import REPOSITORY

DIST = REPOSITORY / "dist"
PYTHON = "/usr/lib/kubefort/bin/python"
ADMIN = "/etc/kubernetes/admin.conf"
BUNDLE = "/root/bundle"
CLUSTER_FILE = "/root/cluster.yaml"
CHANGE_FILE = "/root/change.yaml"
NO_ENFORCER = "--network-policies=ignored"
"""For a test that runs `kfctl init` itself. See `Operator.enforces_policies`."""
AFTER_SU = {"PATH": "/usr/local/bin:/usr/bin:/bin"}
"""The environment of root after `su` without `-` on Debian, which lacks the sbin directories."""
JOIN = re.compile(r"kfctl join \S+ --token \S+ --ca-cert-hash \S+")


def package(directory: Path = DIST) -> Path:
    """Return the .deb for this machine that `make deb` built."""
    architecture = {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]
    found = sorted(directory.glob(f"kubefort_*_{architecture}.deb"))
    if not found:
        raise LabError(f"no {architecture} package in {directory}: run `make deb`")
    return found[-1]


@dataclass
class Operator:
    """Builds and operates a cluster on lab hosts.

    Attributes:
        version: Kubernetes version, for which the lab builds a bundle.
        vip: The cluster's virtual IP, or "" for none.
        settings: Additional cluster.yaml settings.
        service_addresses: The range of addresses for Services of type LoadBalancer, or "" for none.
        packages: The directory with the Kubefort package to install.
        checks_status: Whether `kfctl status` must show no error straight after each `kfctl init` and `kfctl join`.
        enforces_policies: Whether `networkPolicies` keeps its default. Otherwise it is `ignored`, because the lab's own
            bundles lack the enforcer, and container hosts have this machine's kernel. `settings` overrides both.
    """

    lab: Lab
    suite: str
    version: str
    control_planes: list[Host]
    workers: list[Host]
    vip: str = ""
    steps: Steps = field(default_factory=Steps)
    settings: dict[str, Any] = field(default_factory=dict)
    service_addresses: str = ""
    packages: Path = DIST
    checks_status: bool = False
    enforces_policies: bool = False

    @property
    def hosts(self) -> list[Host]:
        return [*self.control_planes, *self.workers]

    @property
    def first(self) -> Host:
        return self.control_planes[0]

    @classmethod
    def with_hosts(
        cls, lab: Lab, suite: str, version: str, control_planes: int, workers: int, *, with_vip: bool = True
    ) -> Operator:
        """Create and boot hosts cp1, cp2, ... and w1, w2, ... of one Debian suite."""
        bundle.ensure(version)
        steps = Steps()
        names = [f"cp{n + 1}" for n in range(control_planes)] + [f"w{n + 1}" for n in range(workers)]
        with steps.step(f"start {len(names)} {suite} hosts"):
            hosts = lab.create_all(dict.fromkeys(names, suite))
        vip = f"{hosts[0].address.rpartition('.')[0]}.250" if with_vip else ""
        return cls(lab, suite, version, hosts[:control_planes], hosts[control_planes:], vip, steps)

    def install(self) -> None:
        """Copy the package to every host and install it with dpkg."""
        with self.steps.step("install the packages"):
            each(self.install_on, self.hosts)

    def install_on(self, host: Host) -> None:
        chosen = package(self.packages)
        host.allow_realtime("kubefort-vip.service", *(["kubefort-bird.service"] if "bgp" in self.settings else []))
        host.put(chosen, f"/root/{chosen.name}")
        host.run("dpkg", "--install", f"/root/{chosen.name}", timeout=180)

    def init(self, *arguments: str) -> str:
        """Run `kfctl init` on the first host and return its output."""
        with self.steps.step("copy the bundle to cp1"):
            self.first.put(bundle.ensure(self.version), BUNDLE)
        with self.steps.step("kfctl init on cp1"):
            output = self.first.run(*self.init_command(), *arguments, timeout=600, env=AFTER_SU)
        self._check_status("kfctl init")
        return output

    def _check_status(self, after: str) -> None:
        """Run `kfctl status` once, without a retry, like an operator who follows the command's last lines."""
        if self.checks_status:
            code, output = self.first.run_coded("kfctl", "status", "-o", "json", check=False)
            if code:
                with contextlib.suppress(ValueError, LookupError):  # kfctl may have reached no coordinator
                    output = json.dumps(json.JSONDecoder().raw_decode(output)[0]["findings"], indent=1)
                raise AssertionError(f"`kfctl status` exited with {code} straight after {after}:\n{output}")

    def init_command(self) -> list[str]:
        flags = {"bundle": BUNDLE, "vip": self.vip, "service-addresses": self.service_addresses}
        flags["network-policies"] = self._policy_setting().get("networkPolicies", "")
        return ["kfctl", "init", *(f"--{name}={value}" for name, value in flags.items() if value)]

    def _policy_setting(self) -> dict[str, str]:
        if "networkPolicies" in self.settings:
            return {"networkPolicies": self.settings["networkPolicies"]}
        is_last_release = self.packages != DIST and last_release.is_its_package(package(self.packages).name)
        return {} if self.enforces_policies or is_last_release else {"networkPolicies": "ignored"}

    def role(self, host: Host) -> str:
        return "worker" if host in self.workers else "control-plane"

    def token(self, role: str = "worker", *more: str) -> list[str]:
        """Create a token for a role and return the join command as an argument list."""
        output = self.first.run("kfctl", "token", "create", f"--role={role}", *more)
        found = JOIN.search(output)
        if found is None:
            raise LabError(f"`kfctl token create` printed no join command: {output!r}")
        return found[0].split()

    def join(self, host: Host) -> None:
        """Run `kfctl join` on a host with a new token."""
        with self.steps.step(f"kfctl join on {host.name} ({self.role(host)})"):
            host.run(*self.token(self.role(host)), timeout=600, env=AFTER_SU)
        self._check_status(f"kfctl join on {host.name}")

    def force_reset(self, host: Host) -> None:
        """Run `kfctl node remove --force --no-drain`, and wait until the host has cleaned up in the background."""
        self.first.run("kfctl", "node", "remove", host.name, "--no-drain", "--yes", "--force", timeout=300)
        host.run("sh", "-c", "while test -e /var/lib/kubefort/spec.json; do sleep 0.5; done", timeout=300)

    def build(self) -> None:
        """Build the cluster from bare hosts, joining one host at a time."""
        self.install()
        self.init()
        for host in self.hosts[1:]:
            self.join(host)
        self.wait_for_coordinators()

    def leaders(self) -> list[Host]:
        """Return the control-plane hosts on which a coordinator serves."""
        return [
            each for each in self.control_planes if each.powered and each.run("ss", "-Hltn", "sport = :7444").strip()
        ]

    def lead_coordinators(self, host: Host) -> None:
        """Restart the leading coordinator until the one on `host` wins the election."""

        def leads() -> bool:
            leaders = self.leaders()
            for other in (one for one in leaders if one != host):
                other.run("systemctl", "restart", "kubefort-coordinator")
            return leaders == [host]

        self.retry(f"the coordinator on {host.name} leads", leads, 180)

    def wait_for_coordinators(self) -> None:
        """Wait for the switch to a coordinator on every control-plane host, if the cluster makes it by itself."""
        if len(self.control_planes) < 3 or self.settings.get("store") == "sqlite" or "externalEtcd" in self.settings:
            return

        def have_keys() -> bool:
            return all(each.exists("/var/lib/kubefort/coordinator/pki/fleet-ca.key") for each in self.control_planes)

        with self.steps.step("until every control-plane host runs a coordinator"):
            self.retry("every coordinator has the state", have_keys, 300)
            self.retry("kfctl status is healthy", lambda: self.first.run("kfctl", "status"), 120)

    def cluster_file(self) -> str:
        """Return a cluster.yaml that lists all hosts."""
        document = {
            "apiVersion": "kubefort.dev/v1",
            "kind": "Cluster",
            "kubernetesVersion": self.version,
            **({"vip": {"address": self.vip}} if self.vip else {}),
            **({"serviceLoadBalancer": {"addresses": [self.service_addresses]}} if self.service_addresses else {}),
            "hosts": [{"name": host.name, "role": self.role(host), "address": host.address} for host in self.hosts],
            **self._policy_setting(),
            **self.settings,
        }
        return json.dumps(document, indent=1)

    def bootstrap(self, *arguments: str) -> None:
        """Run `kfctl init --config` on the first host and, while it waits, `kfctl join` on all others."""
        self.first.write(CLUSTER_FILE, self.cluster_file())
        with (
            self.steps.step("kfctl init --config on cp1, kfctl join on the other hosts"),
            BackgroundCommand(self.first, "kfctl", "init", f"--config={CLUSTER_FILE}", *arguments) as init,
        ):

            def join(host: Host) -> None:
                host.run(*init.wait_for(rf"{self.role(host)}: ({JOIN.pattern})", 120)[1].split(), timeout=600)

            each(join, self.hosts[1:])
            init.succeed()
        self._check_status("kfctl init --config")

    def build_from_file(self, directory: Path | None = None) -> None:
        """Build the cluster from bare hosts in a single bootstrap. `directory` overrides the default bundle."""
        self.install()
        with self.steps.step("copy the bundle to cp1"):
            self.first.put(directory or bundle.ensure(self.version), BUNDLE)
        self.bootstrap(f"--bundle={BUNDLE}")
        self.wait_for_coordinators()

    def kfctl(self, *arguments: str, timeout: float = 600.0) -> str:
        """Run kfctl on the first host; print and return its output."""
        output = self.first.run("kfctl", *arguments, timeout=timeout)
        print(output)
        return output

    def change_command(self, settings: dict[str, Any]) -> tuple[str, ...]:
        """Write a cluster.yaml with only these settings on the first host, and return the command that applies it."""
        self.first.write(CHANGE_FILE, json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", **settings}))
        return ("kfctl", "apply", "-f", CHANGE_FILE, "--yes")

    def change(self, settings: dict[str, Any], timeout: float = 600.0) -> str:
        """Apply these settings, and leave the others as they are. Print and return the output."""
        return self.kfctl(*self.change_command(settings)[1:], timeout=timeout)

    def add_bundle(self, directory: Path) -> None:
        self.lab.observe()  # an upgrade follows
        self.first.put(directory, f"{BUNDLE}-new")
        self.kfctl("bundle", "add", f"{BUNDLE}-new")
        self.first.run("rm", "-r", f"{BUNDLE}-new")

    def kubectl(self, *arguments: str, timeout: float = 60.0, stdin: bytes | None = None) -> str:
        """Run kubectl as the administrator on the first control-plane host that is powered on."""
        host = next(host for host in self.control_planes if host.powered)
        return host.run("kubectl", f"--kubeconfig={ADMIN}", *arguments, timeout=timeout, stdin=stdin)

    def get(self, *arguments: str) -> Any:
        """Return the parsed output of `kubectl get ... -o json`."""
        return json.loads(self.kubectl("get", *arguments, "-o", "json"))

    def retry(self, what: str, condition: Any, timeout: float, interval: float = 0.5) -> None:
        """Wait until `condition()` is true. A LabError counts as false; the last one is shown on timeout."""
        last = ""

        def met() -> bool:
            nonlocal last
            try:
                return bool(condition())
            except LabError as error:
                last = str(error)
                return False

        try:
            until(what, met, timeout, interval)
        except LabError as error:
            raise LabError(f"{error}\n{last}" if last else str(error)) from None
