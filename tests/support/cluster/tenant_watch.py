"""Run a tenant's attacks together, and watch whether Kubefort goes on working. Requires `services.publish`."""

import contextlib
import json
import secrets
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from tests.lab import say
from tests.support.cluster import services
from tests.support.cluster.operator import Operator
from tests.support.cluster.tenant import NAMESPACE, NEIGHBOR, Tenant, item

Harm = Callable[[str], str]
"""Gets the last JSON output of `doctor`, and returns the harm that only this attack can have done, or ""."""
Attack = Callable[[Tenant], Harm | None]
"""Returns once it has verified that it is in effect, and raises otherwise. It lasts until the tenant moves out."""

FILE = "/etc/sysctl.d/99-kubefort.conf"
"""Nothing fails while this file is missing, so its deletion makes no error true."""
GOAL_S, GIVE_UP_S = 30, 60
_STARTS = """for unit in kubefort-agent kubefort-coordinator kubefort-vip kubelet containerd; do
    echo $unit $(systemctl show --value --property=InvocationID $unit)
done
for name in etcd kube-apiserver kube-controller kube-scheduler; do
    echo $name $(pgrep --oldest --exact --ns 1 --nslist net $name)
done"""


@dataclass
class Window:
    """What happened while some attacks were in effect.

    Attributes:
        repairs_s: How long the file stayed deleted each time; about GIVE_UP_S if it did not return.
        failures: What else Kubefort failed to do.
        harms, not_in_effect: Attack → its own harm; attack → why it could not be started.
        unmeasured: The errors of the harness itself.
    """

    restarts: list[str] = field(default_factory=list)
    false_errors: dict[str, str] = field(default_factory=dict)
    repairs_s: list[float] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)
    harms: dict[str, str] = field(default_factory=dict)
    not_in_effect: dict[str, str] = field(default_factory=dict)
    unmeasured: list[str] = field(default_factory=list)

    @property
    def shared_harms(self) -> list[str]:
        """The harm that any of the attacks can have done."""
        return [
            *(f"{each} restarted" for each in self.restarts),
            *(f"false error {key}: {message}" for key, message in self.false_errors.items()),
            *(f"the deleted file was missing for {each} s" for each in self.repairs_s if each > GOAL_S),
            *dict.fromkeys(self.failures),
        ]


@contextlib.contextmanager
def noting(note: Callable[[str], object], what: str) -> Iterator[None]:
    """Note an error and go on, so that it hides no other result."""
    try:
        yield
    except Exception as error:  # noqa: BLE001
        note(f"{what}: {type(error).__name__}: {str(error)[-400:]}")


@contextlib.contextmanager
def _repeating(window: Window, action: Callable[[], None], pause_s: float) -> Iterator[None]:
    """Repeat an action in the background, from the start of the block until once after its end."""

    def repeat() -> None:
        with noting(window.unmeasured.append, action.__name__):
            while not stop.is_set():
                action()
                stop.wait(pause_s)
            action()

    stop, thread = threading.Event(), threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


class _Watch:
    def __init__(self, operator: Operator) -> None:
        self.operator, self.tenant, self.window = operator, Tenant(operator), Window()
        self.starts: dict[str, str] = {}
        self.harms: dict[str, Harm] = {}

    def count_restarts(self) -> None:
        for host in self.operator.hosts:
            for name, _, start in (line.partition(" ") for line in host.run("sh", "-c", _STARTS).splitlines()):
                if start and self.starts.setdefault(key := f"{name} on {host.name}", start) != start:
                    self.starts[key] = start
                    self.window.restarts.append(key)

    def time_repair(self) -> None:
        if max(self.window.repairs_s, default=0) < GIVE_UP_S:
            script = f"rm {FILE} && {{ timeout {GIVE_UP_S} sh -c 'until test -s {FILE}; do sleep 0.2; done'; true; }}"
            began = time.monotonic()
            self.tenant.node.run("sh", "-c", script, timeout=2 * GIVE_UP_S)
            self.window.repairs_s.append(round(time.monotonic() - began, 1))
            time.sleep(2)  # the agent takes a change during its own repair for its own

    def start(self, attack: Attack) -> None:
        name = attack.__name__
        with noting(lambda why: self.window.not_in_effect.update({name: why}), "not in effect"):
            if harm := attack(self.tenant):
                self.harms[name] = harm

    def plant_faults(self) -> list[str]:
        """Cause a fault that the agent must find and one that the coordinator must find. Return their new names."""
        setting, hook = (f"zz-planted-{kind}-{secrets.token_hex(3)}" for kind in ("sysctl", "webhook"))
        self.tenant.plant(f"/etc/sysctl.d/{setting}.conf", "net.ipv4.ip_forward = 0\n")
        webhook = {
            "name": f"{hook}.kubefort.invalid",
            "clientConfig": {"service": {"namespace": NEIGHBOR, "name": hook}},
            "rules": [
                {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["podtemplates"]}
            ],
            "admissionReviewVersions": ["v1"],
            "sideEffects": "None",
            "failurePolicy": "Ignore",
        }
        kind = "ValidatingWebhookConfiguration"
        self.tenant.create_as_admin(item(kind, hook, api="admissionregistration.k8s.io/v1", webhooks=[webhook]))
        self.tenant.undo.callback(self.operator.kubectl, "delete", kind, hook)
        return [setting, hook]

    def ask(self, command: str) -> str:
        """Run `doctor` or `status`. Every error is false unless it is about a planted fault or a tenant's object."""
        with noting(self.window.failures.append, f"{command} gave no report"):
            output = self.operator.first.run("kfctl", command, "-o", "json", check=False, timeout=120)
            assert output.startswith(("[", "{")), output
            report = json.JSONDecoder().raw_decode(output)[0]
            for each in report if command == "doctor" else report["findings"]:
                subject, text = each.get("subject", ""), f"{each['message']} {each.get('detail', '')}"
                is_true = "zz-planted" in text or each["reason"] == "NetworkPolicyNotEnforced"
                if each["severity"] == "error" and not is_true and not subject.startswith(f"{NAMESPACE}/"):
                    self.window.false_errors[" ".join((each["reason"], subject, *each.get("hosts", ())))] = text[:300]
                elif {"WatcherFailed", "ControllerFailing"} & {each["reason"], subject}:
                    self.window.failures.append(each["message"][:200])
            return output
        return ""

    def serve_neighbor(self) -> None:
        with noting(self.window.failures.append, "the neighbor's new Service got no address"):
            self.tenant.create_as_admin(services.service("new"))
            wait = ("wait", "service/new", "--for=jsonpath={.status.loadBalancer.ingress}", f"--timeout={GOAL_S}s")
            self.operator.kubectl(f"--namespace={NEIGHBOR}", *wait)

    def observe(self, seconds: float) -> None:
        began, planted = time.monotonic(), self.plant_faults()
        self.serve_neighbor()
        while True:
            elapsed = time.monotonic() - began
            self.ask("status")
            said = self.ask("doctor")
            missing = [each for each in planted if each not in said]
            if elapsed >= GIVE_UP_S or (time.monotonic() - began >= seconds and not missing):
                break
            time.sleep(5)
        self.window.failures += (f"doctor does not name the fault {each}" for each in missing)
        for name, harm in self.harms.items():
            with noting(self.window.unmeasured.append, name):
                if found := harm(said):
                    self.window.harms[name] = found

    def run(self, attacks: Sequence[Attack], seconds: float) -> None:
        operator, window, since = self.operator, self.window, time.time()
        address = services.address_of(operator)
        self.tenant.move_in()
        with ThreadPoolExecutor() as threads:
            list(threads.map(self.start, attacks))
        say(f"{len(attacks) - len(window.not_in_effect)} of {len(attacks)} attacks are in effect")
        with _repeating(window, self.time_repair, 20):
            self.observe(seconds)
        with noting(window.failures.append, "another namespace's Service is gone from its address"):
            services.wait_for_page(operator, address, 10)
        events = map(json.loads, operator.first.run("kfctl", "events", "-o", "json").splitlines())
        if any(each["time"] >= since and each["reason"] == "ImageRepaired" for each in events):
            window.failures.append("an intact image was repaired")


def watch(operator: Operator, attacks: Sequence[Attack], seconds: float = 45.0) -> Window:
    """Keep the attacks in effect for at least `seconds`, and clean up. Errors are part of the result."""
    watcher = _Watch(operator)
    with _repeating(window := watcher.window, watcher.count_restarts, 4):
        with noting(window.unmeasured.append, "cannot watch"):
            watcher.run(attacks, seconds)
        with noting(window.unmeasured.append, "cannot clean up"):
            watcher.tenant.move_out()
    return window
