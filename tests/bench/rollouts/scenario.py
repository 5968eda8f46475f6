"""What happens in one cluster: its workloads, what their owners do, and the operator's commands."""

from typing import Literal

from msgspec import Struct

from tests.bench.rollouts.settings import SettingName

OLD_VERSION = "v1.34.0"
NEW_VERSION = "v1.34.3"
CONTROL_PLANE = "cp1"
POOL = "kubefort.io/pool"
ZONE = "topology.kubernetes.io/zone"

DRAIN_TIMEOUT_S = 20.0
GATE_TIMEOUT_S = 25.0
MIN_HEALTHY_S = 1.0
MIN_POD_UPTIME_S = 12.0
CRASH_AFTER_S = 7.0
"""How long a pod with the behavior "crash-soon" is ready: longer than a gate takes, and shorter than the uptime."""

Behavior = Literal["serve", "never-ready", "crash-at-once", "crash-soon", "crash-at-boot"]
"""What a container does. With "crash-at-boot", it exits twice after a reboot, and then serves."""
Placement = Literal[
    "any", "spread", "must-spread", "one-per-node", "host-port", "follow", "prefer", "pin", "local-volumes"
]
"""With "must-spread", the workers' numbers of pods differ by at most one. "follow" needs a pod of `part_of`."""
Refusal = Literal["pods", "nodes", "workloads", "evictions"]


class Workload(Struct, frozen=True, omit_defaults=True):
    """A workload in a namespace of its own. The kind "Database" is a custom resource, and "Pod" has no controller.

    Attributes:
        nodes: The node for the placements "prefer" and "pin", or each pod's node for "local-volumes".
        budget: The field of its PodDisruptionBudget and the value, such as ("maxUnavailable", 1).
        part_of: The name of another workload, whose namespace and budget it shares.
        is_ordered: A StatefulSet has the podManagementPolicy OrderedReady.
        millicores: The CPU request of a pod. A node has 16 cores.
        finds_no_node: It is created when the others have filled the nodes, so its pods are pending at the start.
        finishes_after_s: If set, its containers exit with 0 after this time, and are not restarted.
    """

    name: str
    kind: Literal["Deployment", "StatefulSet", "DaemonSet", "Job", "Database", "Pod"] = "Deployment"
    replicas: int = 1
    placement: Placement = "any"
    nodes: tuple[str, ...] = ()
    budget: tuple[str, int | str] | None = None
    part_of: str = ""
    is_ordered: bool = False
    millicores: int = 100
    finds_no_node: bool = False
    tolerates_everything: bool = False
    has_empty_dir: bool = False
    behavior: Behavior = "serve"
    finishes_after_s: float = 0.0

    @property
    def application(self) -> str:
        return self.part_of or self.name

    @property
    def namespace(self) -> str:
        return f"team-{self.application}"

    @property
    def key(self) -> str:
        return f"{self.namespace}/{self.name}"


class Guard(Struct, frozen=True, omit_defaults=True):
    """An admission policy, or a webhook whose server is down. For pods and evictions, it covers only `namespace`."""

    name: str
    kind: Literal["policy", "webhook"]
    refuses: Refusal
    namespace: str = ""


class Action(Struct, frozen=True, omit_defaults=True):
    """Something that an owner does, `after_s` after the rollout starts or after `cordon_of` is cordoned.

    "scale" sets the workload's replicas, and "deploy" gives it a new template with its behavior. "restart" deletes one
    pod, whose replacement takes `start_s` to become ready. "guard" creates `guard`.
    """

    verb: Literal["create", "scale", "deploy", "restart", "guard"]
    workload: Workload | None = None
    guard: Guard | None = None
    after_s: float = 0.0
    cordon_of: str = ""
    start_s: float = 0.0


class Fault(Struct, frozen=True, omit_defaults=True):
    """A reason that no plan can see for new containers of the `victims` to fail.

    With the cause "version", they fail on workers that have the new version or have rebooted. With "configuration",
    they fail everywhere, as after a change of a ConfigMap.
    """

    cause: Literal["version", "configuration"]
    behavior: Behavior
    victims: tuple[str, ...]


class Attempt(Struct, frozen=True, omit_defaults=True):
    """One run of the command, with --yes or with a typed "y". If it `resumes`, the flags are those of the resume."""

    flags: tuple[str, ...] = ()
    types_answer: bool = False
    resumes: bool = False


class Scenario(Struct, frozen=True, omit_defaults=True):
    """One cluster and its rollout.

    Attributes:
        reboots: The hosts to reboot. If there are none, and no `settings`, the cluster is upgraded.
        settings: What the operator applies. The file from before is applied afterwards, whatever the result.
        attempts: Each is run only if the one before it has stopped.
        rollbacks: The attempts to roll back afterwards, if any host was upgraded.
        parks_kube_proxy: kube-proxy has a node selector that no node matches.
        cordoned, tainted: The nodes that the operator has closed to new pods before the rollout. Their pods still run.
        zones: Worker → the zone with which its kubelet labels its node, if it has one.
        pools: Worker → its node pool, if it is in one.
    """

    workers: int
    workloads: tuple[Workload, ...]
    reboots: tuple[str, ...] = ()
    settings: tuple[SettingName, ...] = ()
    guards: tuple[Guard, ...] = ()
    actions: tuple[Action, ...] = ()
    fault: Fault | None = None
    attempts: tuple[Attempt, ...] = (Attempt(),)
    rollbacks: tuple[Attempt, ...] = ()
    parks_kube_proxy: bool = False
    cordoned: tuple[str, ...] = ()
    tainted: tuple[str, ...] = ()
    zones: dict[str, str] = {}
    pools: dict[str, str] = {}


def worker_names(count: int) -> tuple[str, ...]:
    return tuple(f"w{number}" for number in range(1, count + 1))
