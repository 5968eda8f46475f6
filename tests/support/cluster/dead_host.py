"""Cut the power of one host, leave it off, and measure what applications see. Times are time.monotonic() values."""

import contextlib
import json
import statistics
import subprocess
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from tests.lab import Host, LabError, say, until
from tests.support.cluster import checks, overload, service_client, services
from tests.support.cluster.operator import Operator
from tests.support.cluster.probe import Probe

CLEAN_S = 8.0
"""A dead pod that still gets a fifth of the connections goes unnoticed for this long once in a thousand times."""
TIMEOUT_S = 600.0
API = "kubernetes"
"""The name of the probe of the API's Service."""
RETURN_WATCHED_S = 20.0
"""How long the Services must have used a host again, without a break, before it counts as back."""


@dataclass
class Loss:
    """What followed the loss of `host`. `gaps` has each probe's seconds from the cut to the end of its last failure."""

    host: str
    leads: list[str]
    gaps: dict[str, float] = field(default_factory=dict)
    kfctl_gap_s: float | None = None

    @property
    def gap_s(self) -> float:
        return max(gap for name, gap in self.gaps.items() if name != API)

    @property
    def api_gap_s(self) -> float:
        return self.gaps[API]


def worst_median(losses: Iterable[Loss], figure: Callable[[Loss], float]) -> float | None:
    """Return the largest of the hosts' medians of a figure, or None without a loss."""
    figures_by_host: defaultdict[str, list[float]] = defaultdict(list)
    for loss in losses:
        figures_by_host[loss.host].append(figure(loss))
    return max(map(statistics.median, figures_by_host.values()), default=None)


def summary(losses: Sequence[Loss]) -> dict[str, float | None]:
    """Return the gaps of DNS and Services, and those of the API's Service. tests/bench/dead_host.py explains them."""
    of_leader = [loss for loss in losses if loss.leads]
    of_others = [loss for loss in losses if not loss.leads]
    return {
        "gap_s": worst_median(of_others, lambda loss: loss.gap_s),
        "leader_gap_s": worst_median(of_leader, lambda loss: loss.gap_s),
        "api_gap_s": worst_median(losses, lambda loss: loss.api_gap_s),
        "follower_api_gap_s": worst_median(of_others, lambda loss: loss.api_gap_s),
    }


def deploy(operator: Operator) -> None:
    """Run a pod on each host, behind a Service with an address if the cluster has a pool. Wait until DNS is spread."""
    # In a rolling update, the scheduler counts the old pods too, and can leave a host without a new one.
    operator.kubectl("delete", "deployment", services.NAME, "--ignore-not-found", "--cascade=foreground", timeout=120)
    deployment = services.deployment(replicas=len(operator.hosts))
    deployment["spec"]["template"]["spec"]["topologySpreadConstraints"][0]["whenUnsatisfiable"] = "DoNotSchedule"
    kind = "LoadBalancer" if operator.service_addresses else "ClusterIP"
    services.apply(operator, deployment, services.service(type=kind))
    settle(operator)


def ready_nodes(operator: Operator, *selection: str) -> list[str]:
    """Return the node of each ready pod that kubectl's arguments select."""
    pods = (pod for pod in operator.get("pods", *selection)["items"] if "deletionTimestamp" not in pod["metadata"])
    return sorted(pod["spec"]["nodeName"] for pod in pods if checks.condition(pod, "Ready"))


def dns_nodes(operator: Operator) -> list[str]:
    return ready_nodes(operator, "--namespace=kube-system", "--selector=k8s-app=kube-dns")


def move_dns_to(operator: Operator, host: Host) -> None:
    """Replace a CoreDNS pod with one on `host`, unless it has one."""
    if host.name in dns_nodes(operator):
        return
    others = [other.name for other in operator.hosts if other != host]
    pod = operator.get("pods", "--namespace=kube-system", "--selector=k8s-app=kube-dns")["items"][0]
    operator.kubectl("cordon", *others)
    operator.kubectl("delete", "pod", pod["metadata"]["name"], "--namespace=kube-system", timeout=120)
    operator.retry(f"CoreDNS runs on {host.name}", lambda: host.name in dns_nodes(operator), 120)
    operator.kubectl("uncordon", *others)


def settle(operator: Operator) -> None:
    """Wait until each host has a ready pod of the Deployment, and two hosts have one of CoreDNS."""
    names, selector = {host.name for host in operator.hosts}, f"--selector=app={services.NAME}"
    operator.retry("a ready pod on each host", lambda: {*ready_nodes(operator, selector)} == names, 300)
    operator.retry("CoreDNS on two hosts", lambda: len({*(nodes := dns_nodes(operator))}) == len(nodes) == 2, 300)


class Clients:
    """A context manager with a client in a pod's network namespace on `host`, and one outside the cluster.

    The pod is the oldest one with a command line that matches `process`. With `api`, API is a target too.
    """

    def __init__(
        self, operator: Operator, host: Host, process: str = "^httpd", timeout_s: float = 1.0, *, api: bool = True
    ) -> None:
        found = {each["metadata"]["name"]: each for each in operator.get("services", "--all-namespaces")["items"]}
        inside = {"dns": ("dns", "kube-dns"), "cluster-ip": ("http", services.NAME)}
        inside |= {API: ("tcp", API)} if api else {}
        self._inside = [f"{probe}={kind}:{found[name]['spec']['clusterIP']}" for probe, (kind, name) in inside.items()]
        self._outside = [f"outside=http:{services.address_of(operator)}"] if operator.service_addresses else []
        self._inside += [each.replace("outside", "load-balancer") for each in self._outside]
        self._host, self._process, self._python = host, process, ("env", f"TIMEOUT_S={timeout_s}", "python3")
        self._results: dict[str, list[tuple[float, float, bool]]] = {
            each.partition("=")[0]: [] for each in (*self._inside, *self._outside)
        }

    def __enter__(self) -> Clients:
        script = Path(service_client.__file__).read_text()
        pod = self._host.run("pgrep", "--oldest", "--full", self._process).strip()
        self._processes = [self._host.popen("nsenter", f"-t{pod}", "-n", *self._python, "-IBSc", script, *self._inside)]
        if self._outside:
            argv = [sys.executable, "-IBSc", script, *self._outside]
            self._processes.append(subprocess.Popen(argv, stdout=subprocess.PIPE))
        for process in self._processes:
            threading.Thread(target=self._read, args=(process,), daemon=True).start()
        with contextlib.ExitStack() as stack:
            stack.push(self)
            self.wait_clean(time.monotonic(), 3.0)
            stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        for process in self._processes:
            process.kill()
            process.wait(10)
        self._host.run("pkill", "--full", "^python3 -IBSc .*cluster-ip=", check=False)

    def _read(self, process: subprocess.Popen[bytes]) -> None:
        assert process.stdout is not None
        with process.stdout:
            for name, start, end, result in (line.decode().split() for line in process.stdout):
                self._results[name].append((float(start), float(end), result == "ok"))

    def attempts(self, since: float) -> dict[str, list[tuple[float, bool]]]:
        """Return, for each probe, when each attempt after `since` began and whether it succeeded."""
        return {name: [(at, ok) for at, _, ok in [*each] if at >= since] for name, each in self._results.items()}

    def failures(self, since: float) -> dict[str, list[float]]:
        """Return, for each probe, how many seconds after `since` each of its failed attempts began."""
        seconds_by_probe = {}
        for name, attempts in self.attempts(since).items():
            seconds_by_probe[name] = [round(began - since, 1) for began, is_ok in attempts if not is_ok]
        return seconds_by_probe

    def gaps(self, since: float) -> dict[str, float]:
        ends = {name: [end for _, end, ok in [*results] if not ok] for name, results in self._results.items()}
        return {name: round(max([since, *failed]) - since, 1) for name, failed in ends.items()}

    def wait_clean(self, since: float, seconds: float = CLEAN_S) -> None:
        """Wait until each probe has succeeded `seconds` after the last failure of any, and after `since`."""

        def is_clean() -> bool:
            due = since + max(self.gaps(since).values()) + seconds
            return all(any(ok and start > due for start, _, ok in each[-8:]) for each in self._results.values())

        try:
            until("no connection fails", is_clean, TIMEOUT_S)
        except LabError as error:
            raise LabError(f"{error}: the last failures were after {self.gaps(since)} s") from None


def controller_manager(operator: Operator) -> str:
    lease = operator.get("lease", "kube-controller-manager", "--namespace=kube-system")
    return str(lease["spec"]["holderIdentity"].partition("_")[0])


def leads(operator: Operator, host: Host) -> list[str]:
    """Return what a host leads or holds."""
    if host not in operator.control_planes:
        return []
    found = {
        "virtual IP": host.name in checks.vip_holders(operator),
        "etcd": "\netcd_server_is_leader 1" in host.run("curl", "-s", "http://127.0.0.1:2381/metrics"),
        "controller manager": controller_manager(operator) == host.name,
        "coordinators": operator.leaders() == [host],
    }
    return [name for name, is_leader in found.items() if is_leader]


def lead_everything(operator: Operator, host: Host, *, kubefort: bool = True) -> None:
    """Give a host the virtual IP, which keepalived does by itself, and every leadership."""
    has, others = leads(operator, host), [each for each in operator.control_planes if each != host]
    if "controller manager" not in has:
        with overload.frozen(others, "kube-controller"):
            operator.retry(
                "the controller manager's lease moves", lambda: controller_manager(operator) == host.name, 90
            )
    if kubefort:
        operator.lead_coordinators(host)
    if kubefort and "virtual IP" not in has:
        operator.retry("the virtual IP moves", lambda: host.run("kfctl", "vip", "move", host.name), 120)
    if "etcd" not in has:
        checks.lead_etcd(operator, host)


def _kfctl_answers(host: Host) -> float:
    until("kfctl status answers", lambda: '"overview"' in host.run("kfctl", "status", "-o", "json", check=False), 120)
    return time.monotonic()


def cut(operator: Operator, host: Host, *, kubefort: bool = True) -> Loss:
    """Cut a host's power, and wait until no connection fails. The host stays off."""
    loss = Loss(host.name, leads(operator, host))
    client = next(each for each in reversed(operator.hosts) if each != host)
    shell = next(each for each in operator.control_planes if each != host)
    with Clients(operator, client) as clients, ThreadPoolExecutor(1) as thread:
        begin = time.monotonic()
        host.cut_power()
        answered = thread.submit(_kfctl_answers, shell) if kubefort else None
        clients.wait_clean(begin)
        loss.gaps, loss.kfctl_gap_s = clients.gaps(begin), round(answered.result() - begin, 1) if answered else None
        failures = clients.failures(begin)
    say(f"{loss}; the failed attempts began after {failures}")
    return loss


def restore(operator: Operator, host: Host, *, kubefort: bool = True) -> None:
    """Power a host on, and wait until the cluster is as it was."""
    operator.lab.restore_power(host, wait=True)
    operator.retry(f"{host.name} runs its pod", lambda: host.run("pgrep", "httpd"), 300)
    checks.etcd_healthy(operator, 300)
    checks.api_servers_ready(operator, 300)
    settle(operator)
    if kubefort:
        operator.retry("kfctl status is healthy", lambda: operator.first.run("kfctl", "status"), 300)


def survive_first(operator: Operator) -> tuple[Loss, float]:
    """Cut the power of the first host, check the cluster without it, and restore it. Also return the API's outage."""
    first, steps = operator.first, operator.steps
    with steps.step("start a Service with a pod on each host"):
        deploy(operator)
        lead_everything(operator, first)
    with Probe(operator.vip) as probe, steps.step(f"cut the power of {first.name}, which leads everything"):
        loss = cut(operator, first)
    outage = probe.longest_gap()
    steps.figure("API outage through the virtual IP", f"{outage:.2f} s")
    steps.figure("last failed DNS lookup in a pod, after the cut", f"{loss.gaps['dns']:.1f} s")
    steps.figure("last failed lookup or connection to the Service", f"{loss.gap_s:.1f} s")
    steps.figure("kfctl status on another host", f"{loss.kfctl_gap_s:.1f} s")
    with steps.step(f"restore power to {first.name}, until the cluster is healthy"):
        restore(operator, first)
    return loss, outage


def removals(operator: Operator) -> list[str]:
    """Return, for each time that Kubefort took pods or an API server out of a Service, the name of their host."""
    shell = next(host for host in operator.control_planes if host.powered)
    events = map(json.loads, shell.run("kfctl", "events", "-o", "json", timeout=120).splitlines())
    return [each["host"] for each in events if each["reason"] == "EndpointsRemoved"]


def missing_from_services(operator: Operator, host: Host) -> list[str]:
    """Return which of a control-plane host's "api_server" and "pod" (of `deploy`) kube-proxy is told not to use."""
    ready_endpoints = []
    for endpoint_slice in operator.get("endpointslices")["items"]:
        ready_endpoints += [endpoint for endpoint in endpoint_slice["endpoints"] if endpoint["conditions"]["ready"]]
    missing = []
    if not any(endpoint["addresses"] == [host.address] for endpoint in ready_endpoints):
        missing.append("api_server")
    if not any(endpoint.get("nodeName") == host.name for endpoint in ready_endpoints):
        missing.append("pod")
    return missing


def seconds_until_back(operator: Operator, host: Host, down_s: float) -> dict[str, float]:
    """Pull the cable of a control-plane host for `down_s`. Return how long after that each part was last missing.

    The parts are those of `missing_from_services`. The host must not be the first one, which runs kubectl.
    """
    host.pull_cable()
    time.sleep(down_s)
    host.plug_cable()
    plugged_at = time.monotonic()
    back_s = {"api_server": 0.0, "pod": 0.0}
    while time.monotonic() - plugged_at < max(back_s.values()) + RETURN_WATCHED_S:
        for part in missing_from_services(operator, host):
            back_s[part] = round(time.monotonic() - plugged_at, 1)
            assert back_s[part] < TIMEOUT_S, f"the {part} of {host.name} has not returned to its Service"
        time.sleep(0.3)
    return back_s


def false_alarms(operator: Operator) -> Iterator[tuple[str, Callable[[], str]]]:
    """Yield faults that leave every pod reachable. One returns the name of a host whose pods it does cut off, or ""."""
    worker = operator.workers[0]
    control_plane = operator.control_planes[-1]

    def stopped(host: Host, *units: str) -> str:
        host.run("systemctl", "stop", *units)
        time.sleep(15)
        host.run("systemctl", "start", *units)
        return ""

    def frozen(host: Host, *units: str) -> str:
        host.run("systemctl", "kill", "--signal=STOP", *units)
        time.sleep(22)
        host.run("systemctl", "kill", "--signal=CONT", *units)
        return ""

    def link_down(host: Host) -> str:
        for pause in (6.0, 6.3, 6.6):  # at different points between two keepalives
            host.pull_cable()
            time.sleep(2)
            host.plug_cable()
            time.sleep(pause)
        return ""

    def frozen_leader() -> str:
        """The next leader finds a host that has never connected to it."""
        (leader,) = operator.leaders()
        return frozen(leader, "kubefort-coordinator", "kubefort-agent", "kubelet")

    def port_blocked(sources: str) -> str:
        (leader,) = operator.leaders()
        rule = f"chain input {{ type filter hook input priority -10; {sources} tcp dport 7444 drop; }}"
        leader.run("nft", f"table inet isolated {{ {rule}; }}")
        time.sleep(20)
        leader.run("nft", "delete table inet isolated")
        return ""

    def partitioned() -> str:
        (leader,) = operator.leaders()
        operator.lab.partition([leader], [each for each in operator.hosts if each != leader])
        time.sleep(20)
        operator.lab.heal()
        return leader.name

    yield "a stopped agent", partial(stopped, worker, "kubefort-agent")
    # The agent would start the kubelet again.
    yield "a stopped kubelet", partial(stopped, worker, "kubefort-agent", "kubelet")
    yield "a frozen agent and kubelet", partial(frozen, worker, "kubefort-agent", "kubelet")
    yield "a link that is down for 2 s", partial(link_down, worker)
    yield "a control-plane host's link that is down for 2 s", partial(link_down, control_plane)
    yield "a frozen leader, with its agent and kubelet", frozen_leader
    yield "a host that cannot reach the coordinator", lambda: port_blocked(f"ip saddr {worker.address}")
    yield "a coordinator that no host can reach", lambda: port_blocked("")
    yield "a coordinator whose host is cut off", partitioned


def wrongly_removed(operator: Operator, fault: Callable[[], str]) -> int:
    """Run a fault, wait until every pod is ready again, and count how often a reachable host left a Service."""
    before = len(removals(operator))
    cut_off = fault()
    operator.retry("kfctl status is healthy", lambda: operator.first.run("kfctl", "status"), 300)
    settle(operator)
    return sum(name != cut_off for name in removals(operator)[before:])
