"""Fixed clusters, each with a fault that a rollout once had. CLUSTER=NAME runs one, and `make e2e` runs several."""

from tests.bench.rollouts.scenario import Action, Attempt, Fault, Guard, Scenario, Workload

_HELPER = Workload("helper", "Pod", placement="pin", nodes=("w1",), finishes_after_s=10.0)
_WEB = Workload("web", replicas=2, placement="spread")

CASES = {
    "last-ready-pod": Scenario(
        workers=2,
        workloads=(Workload("db", "StatefulSet", 2, "one-per-node"),),
        reboots=("w1", "w2"),
        fault=Fault("configuration", "never-ready", ("db",)),
        attempts=(
            Attempt(("--gate-timeout=10s",)),
            Attempt(("--ignore-gates=pods", "--drain-timeout=10s", "--on-drain-timeout=delete")),
        ),
    ),
    "crashes-after-start": Scenario(
        workers=2,
        workloads=(Workload("web", replicas=2, placement="spread"),),
        fault=Fault("version", "crash-soon", ("web",)),
        attempts=(Attempt(("--gate-timeout=15s",)),),
        rollbacks=(Attempt(),),
    ),
    "newcomers": Scenario(
        workers=2,
        workloads=(Workload("operator", placement="pin", nodes=("w1",), tolerates_everything=True),),
        reboots=("w1",),
        actions=(Action("create", _HELPER, cordon_of="w1"),),
        attempts=(Attempt(("--min-pod-uptime=0s",)),),
    ),
    "local-volumes": Scenario(
        workers=2,
        workloads=(Workload("queue", "StatefulSet", 3, "local-volumes", ("w1", "w1", "w2"), ("maxUnavailable", 1)),),
        reboots=("w1", "w2"),
    ),
    "workload-policy": Scenario(
        workers=2,
        workloads=(Workload("web", replicas=2, placement="spread"),),
        guards=(Guard("team-label", "policy", "workloads"),),
        rollbacks=(Attempt(),),
    ),
    "node-webhook-down": Scenario(
        workers=2,
        workloads=(Workload("web", replicas=2, placement="spread"),),
        reboots=("w1",),
        guards=(Guard("node-guard", "webhook", "nodes"),),
    ),
    "zones": Scenario(
        workers=5,
        workloads=(Workload("web", replicas=3, placement="spread"),),
        attempts=(Attempt(("--max-unavailable=100%",)),),
        zones={"w1": "a", "w2": "b", "w3": "a", "w4": "b", "w5": "a"},
    ),
    "pools": Scenario(
        workers=4,
        workloads=(Workload("web", replicas=3, placement="spread"),),
        reboots=("w1", "w2", "w3", "w4"),
        attempts=(Attempt(("--max-unavailable=100%", "--canary=kubefort.io/pool=gpu")),),
        zones={"w1": "a", "w2": "b", "w3": "a", "w4": "b"},
        pools={"w2": "storage", "w3": "gpu", "w4": "gpu"},
    ),
    "kube-proxy-parked": Scenario(workers=2, workloads=(), parks_kube_proxy=True),
    "good-settings": Scenario(workers=2, workloads=(_WEB,), settings=("max-pods", "motd", "inotify")),
    "kubelet-crashes": Scenario(workers=2, workloads=(_WEB,), settings=("reserved-memory-of-workers",)),
    "bad-cni-file": Scenario(workers=2, workloads=(_WEB,), settings=("cni-file",)),
    "bad-sysctl": Scenario(workers=2, workloads=(_WEB,), settings=("reverse-path-filter",)),
}
