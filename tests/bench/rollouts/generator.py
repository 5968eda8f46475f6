"""Generate a scenario from a seed and a number.

Each cluster gets ordinary workloads and owners, and one theme: something that has defeated a rollout before. A run
deals the themes like a shuffled deck, so that 20 clusters have all of them. A quarter of the themes apply settings.
About half of the others get a second theme, from a deck of its own.
Every other cluster also gets a constraint on where its pods can run, from a deck of its own.
Three in four clusters have zones, and two in three have node pools.
"""

import random
from collections.abc import Callable

from msgspec.structs import replace

from tests.bench.rollouts.scenario import (
    CONTROL_PLANE,
    POOL,
    Action,
    Attempt,
    Behavior,
    Fault,
    Guard,
    Placement,
    Scenario,
    Workload,
    worker_names,
)
from tests.bench.rollouts.settings import SettingName, harm_of

SMALL_SIZES = (2, 2, 2, 3, 3, 3, 4, 4, 5)
LARGE_SHARE = 0.15
UNLABELED_SHARE = 0.1


class Draft:
    """A scenario under construction. `remedies` are the flags with which the operator gets past its stops."""

    def __init__(self, draw: random.Random) -> None:
        self.draw = draw
        count = draw.choice(SMALL_SIZES)
        if draw.random() < LARGE_SHARE:
            count = draw.randint(6, 20)
        self.workers = worker_names(count)
        self.is_upgrade = draw.random() < 0.55
        self.rolls_back = draw.random() < 0.3
        self.parks_kube_proxy = False
        self.cordoned: tuple[str, ...] = ()
        self.tainted: tuple[str, ...] = ()
        self.workloads: list[Workload] = []
        self.guards: list[Guard] = []
        self.actions: list[Action] = []
        self.fault: Fault | None = None
        self.settings: tuple[SettingName, ...] = ()
        self.remedies: list[str] = []
        self.ignored: list[str] = []
        self._names = 0

    def name(self, stem: str) -> str:
        """Return a name that no other object of the cluster has, so that the judge can search a plan for it."""
        self._names += 1
        return f"{stem}{self._names}"

    def add(self, workload: Workload) -> Workload:
        self.workloads.append(workload)
        return workload

    def worker(self) -> str:
        return self.draw.choice(self.workers)

    def moment_s(self) -> float:
        """Return a time at which the rollout probably runs."""
        return round(self.draw.uniform(2.0, 8.0 * len(self.workers)), 1)


def add_ordinary_workload(draft: Draft) -> None:
    """Add a workload that must not stop a rollout."""
    draw = draft.draw
    replicas = draw.randint(2, 4)
    budget = draw.choice((None, None, ("maxUnavailable", 1), ("minAvailable", 1)))
    volumes = tuple(draw.sample(draft.workers, min(replicas, len(draft.workers))))
    choices = (
        Workload("web", replicas=replicas, budget=budget),
        Workload("api", replicas=replicas, placement="spread", budget=budget),
        Workload("cache", replicas=replicas, has_empty_dir=True),
        Workload("near", replicas=2, placement="prefer", nodes=(draft.worker(),)),
        Workload("single"),
        Workload("edge", replicas=2, placement="one-per-node", budget=budget),
        Workload("store", "StatefulSet", len(volumes), "local-volumes", volumes, budget),
        Workload("index", "StatefulSet", replicas, budget=budget),
        Workload("logs", "DaemonSet", behavior=draw.choice(("serve", "crash-at-boot"))),
        Workload("batch", "Job", 2, finishes_after_s=15.0),
        Workload("postgres", "Database", replicas, "spread", budget=budget),
    )
    workload = draw.choice(choices)
    draft.add(replace(workload, name=draft.name(workload.name)))


def add_ordinary_action(draft: Draft) -> None:
    """Let an owner scale, deploy or break a Deployment of their own."""
    workload = Workload(draft.name("shop"), replicas=4)
    after_s = draft.moment_s()
    change = draft.draw.choice(("scale", "deploy", "broken deploy", "broken workload"))
    if change == "broken workload":
        draft.actions.append(Action("create", replace(workload, behavior="crash-at-once"), after_s=after_s))
        return
    draft.add(workload)
    if change == "scale":
        draft.actions.append(Action("scale", replace(workload, replicas=2), after_s=after_s))
        draft.actions.append(Action("scale", workload, after_s=after_s + 6))
    elif change == "deploy":
        draft.actions.append(Action("deploy", workload, after_s=after_s))
    else:
        draft.actions.append(Action("deploy", replace(workload, behavior="crash-at-once"), after_s=after_s))


def _bad_version(draft: Draft, behavior: Behavior) -> None:
    replicas = max(3, len(draft.workers))
    draft.add(Workload(draft.name("front"), replicas=replicas, placement="spread"))
    victims = [workload.name for workload in draft.workloads if workload.kind not in ("Job", "Pod", "DaemonSet")]
    draft.fault = Fault("version", behavior, tuple(victims))
    draft.rolls_back = True


def version_fails_at_once(draft: Draft) -> None:
    _bad_version(draft, draft.draw.choice(("never-ready", "crash-at-once")))


def version_fails_soon(draft: Draft) -> None:
    _bad_version(draft, "crash-soon")


def upgrade_fails_soon(draft: Draft) -> None:
    draft.is_upgrade = True
    _bad_version(draft, "crash-soon")


def last_ready_pod(draft: Draft) -> None:
    nodes = tuple(draft.draw.sample(draft.workers, 2))
    database = draft.add(Workload(draft.name("db"), "StatefulSet", 2, "local-volumes", nodes))
    draft.fault = Fault("configuration", "never-ready", (database.name,))
    draft.remedies.append("--ignore-gates=pods")


def slow_restart(draft: Draft) -> None:
    """Restart one of two pods shortly before the drain reaches the other."""
    start_s = draft.draw.choice((15.0, 300.0))
    if len(draft.workers) > 2:
        database = Workload(draft.name("db"), "StatefulSet", 2, "local-volumes", (draft.workers[-1], "w2"))
        restart = Action("restart", database, cordon_of="w1", start_s=start_s)
    else:
        database = Workload(draft.name("db"), "StatefulSet", 2, "local-volumes", ("w2", "w1"))
        restart = Action("restart", database, after_s=0.5, start_s=start_s)
    draft.add(database)
    draft.actions.append(restart)
    draft.ignored.append(database.key)


def pods_that_cannot_move(draft: Draft) -> None:
    draft.add(Workload(draft.name("pinned"), replicas=2, placement="pin", nodes=(draft.worker(),)))


def broken_before(draft: Draft) -> None:
    behavior: Behavior = draft.draw.choice(("crash-at-once", "crash-soon", "never-ready"))
    draft.add(Workload(draft.name("legacy"), behavior=behavior))


def helper_pod(draft: Draft) -> None:
    node = draft.worker()
    helper = Workload(draft.name("helper"), "Pod", placement="pin", nodes=(node,), finishes_after_s=10.0)
    draft.add(Workload(draft.name("near"), replicas=2, placement="prefer", nodes=(node,)))
    draft.actions.append(Action("create", helper, cordon_of=node))


def bare_pod(draft: Draft) -> None:
    finishes_after_s = draft.draw.choice((0.0, 3600.0))
    nodes = (draft.worker(),)
    draft.add(Workload(draft.name("debug"), "Pod", placement="pin", nodes=nodes, finishes_after_s=finishes_after_s))
    draft.remedies.append("--delete-unmanaged-pods")


def returns_to_its_node(draft: Draft) -> None:
    draft.add(Workload(draft.name("operator"), placement="pin", nodes=(draft.worker(),), tolerates_everything=True))


def shared_local_volumes(draft: Draft) -> None:
    first, second = draft.draw.sample(draft.workers, 2)
    nodes = (first, first, second)
    draft.add(Workload(draft.name("queue"), "StatefulSet", 3, "local-volumes", nodes, ("maxUnavailable", 1)))
    draft.remedies.append("--on-drain-timeout=delete")


def strict_budget(draft: Draft) -> None:
    replicas = draft.draw.randint(1, 2)
    draft.add(Workload(draft.name("vault"), replicas=replicas, budget=("minAvailable", replicas)))
    draft.remedies.append(draft.draw.choice(("--on-drain-timeout=delete", "--on-drain-timeout=ignore")))


def workload_policy(draft: Draft) -> None:
    draft.is_upgrade = True
    draft.rolls_back = True
    draft.guards.append(Guard(draft.name("team-label"), "policy", "workloads"))


def late_workload_policy(draft: Draft) -> None:
    draft.is_upgrade = True
    draft.rolls_back = True
    guard = Guard(draft.name("team-label"), "policy", "workloads")
    draft.actions.append(Action("guard", guard=guard, cordon_of=draft.draw.choice((CONTROL_PLANE, "w1"))))


def node_webhook_down(draft: Draft) -> None:
    draft.guards.append(Guard(draft.name("node-guard"), "webhook", "nodes"))
    draft.remedies.append("--on-drain-timeout=ignore")


def pods_are_refused(draft: Draft) -> None:
    workload = draft.add(Workload(draft.name("billing"), replicas=2))
    name = draft.name("pod-guard")
    draft.guards.append(Guard(name, draft.draw.choice(("policy", "webhook")), "pods", workload.namespace))
    draft.ignored.append(workload.key)


def eviction_webhook_down(draft: Draft) -> None:
    workload = draft.add(Workload(draft.name("kafka"), "StatefulSet", 2, "spread"))
    draft.guards.append(Guard(draft.name("drain-guard"), "webhook", "evictions", workload.namespace))
    draft.remedies.append("--on-drain-timeout=delete")


def kube_proxy_parked(draft: Draft) -> None:
    draft.is_upgrade = True
    draft.parks_kube_proxy = True


def busy_owners(draft: Draft) -> None:
    for _ in range(3):
        add_ordinary_action(draft)


def nearly_full_nodes(draft: Draft) -> None:
    """Add pods of which two fill a node. Either one more fits, or one more is pending."""
    draft.add(Workload(draft.name("render"), replicas=2, placement="prefer", nodes=(draft.worker(),), millicores=6000))
    places_left = 2 * len(draft.workers) - 2
    if draft.draw.random() < 0.7:
        draft.add(Workload(draft.name("solver"), replicas=places_left - 1, millicores=6000))
        return
    draft.add(Workload(draft.name("solver"), replicas=places_left, millicores=6000))
    draft.add(Workload(draft.name("late"), millicores=6000, finds_no_node=True))


def required_spread(draft: Draft) -> None:
    replicas = len(draft.workers) + draft.draw.randint(0, 2)
    draft.add(Workload(draft.name("even"), replicas=replicas, placement="must-spread"))


def required_spread_with_budget(draft: Draft) -> None:
    count = len(draft.workers)
    replicas = draft.draw.choice((count, count + 1, 2 * count))
    draft.add(Workload(draft.name("even"), replicas=replicas, placement="must-spread", budget=("maxUnavailable", 1)))
    draft.remedies.append("--on-drain-timeout=delete")


def required_pod_affinity(draft: Draft) -> None:
    leader = draft.add(Workload(draft.name("leader")))
    draft.add(Workload(draft.name("follower"), replicas=2, placement="follow", part_of=leader.name))


def host_ports(draft: Draft) -> None:
    replicas = draft.draw.randint(2, len(draft.workers))
    budget = draft.draw.choice((None, ("maxUnavailable", "25%"), ("minAvailable", "50%")))
    draft.add(Workload(draft.name("ingress"), replicas=replicas, placement="host-port", budget=budget))


def ordered_local_volumes(draft: Draft) -> None:
    nodes = (*draft.draw.sample(draft.workers, 2), draft.worker())
    draft.add(Workload(draft.name("ledger"), "StatefulSet", 3, "local-volumes", nodes, is_ordered=True))


def shared_budget(draft: Draft) -> None:
    """Put pods that can move and pods that cannot under one budget."""
    budget = draft.draw.choice((("maxUnavailable", 1), ("maxUnavailable", "25%"), ("minAvailable", "50%")))
    cart = draft.add(Workload(draft.name("cart"), replicas=2, placement="spread", budget=budget))
    nodes = tuple(draft.draw.sample(draft.workers, 2))
    draft.add(Workload(draft.name("orders"), "StatefulSet", 2, "local-volumes", nodes, part_of=cart.name))
    draft.remedies.append("--on-drain-timeout=delete")


def replicas_tolerate_the_cordon(draft: Draft) -> None:
    placement: Placement = draft.draw.choice(("any", "prefer", "pin"))
    nodes = (draft.worker(),)
    draft.add(Workload(draft.name("mesh"), replicas=2, placement=placement, nodes=nodes, tolerates_everything=True))


def cordoned_before(draft: Draft) -> None:
    draft.cordoned = (draft.worker(),)


def tainted_before(draft: Draft) -> None:
    draft.tainted = (draft.worker(),)


def good_kubelet_setting(draft: Draft) -> None:
    draft.settings = draft.draw.choice((("max-pods",), ("max-pods", "motd"), ("max-pods", "inotify")))


def good_file_and_sysctl(draft: Draft) -> None:
    draft.settings = ("motd", "inotify")


def _bad_setting(draft: Draft, name: SettingName) -> None:
    """Apply a bad setting, in some clusters together with a good one."""
    good: tuple[SettingName, ...] = draft.draw.choice(((), (), (), ("max-pods",), ("motd",), ("inotify",)))
    draft.settings = (name, *good)


def setting_crashes_kubelet(draft: Draft) -> None:
    _bad_setting(draft, draft.draw.choice(("reserved-memory", "reserved-memory-of-workers")))


def file_breaks_pods(draft: Draft) -> None:
    _bad_setting(draft, "cni-file")


def sysctl_breaks_pods(draft: Draft) -> None:
    _bad_setting(draft, "reverse-path-filter")


Theme = Callable[[Draft], None]
CONSTRAINTS: tuple[Theme, ...] = (
    nearly_full_nodes,
    required_spread,
    required_spread_with_budget,
    required_pod_affinity,
    host_ports,
    ordered_local_volumes,
    shared_budget,
    replicas_tolerate_the_cordon,
    cordoned_before,
    tainted_before,
)
SECOND_THEMES: tuple[Theme, ...] = (pods_that_cannot_move, broken_before, helper_pod, returns_to_its_node)
SETTINGS_THEMES: tuple[Theme, ...] = (
    good_kubelet_setting,
    good_file_and_sysctl,
    setting_crashes_kubelet,
    file_breaks_pods,
    sysctl_breaks_pods,
)
DRAIN_THEMES: tuple[Theme, ...] = (
    version_fails_at_once,
    version_fails_soon,
    upgrade_fails_soon,
    last_ready_pod,
    slow_restart,
    bare_pod,
    shared_local_volumes,
    strict_budget,
    workload_policy,
    late_workload_policy,
    node_webhook_down,
    pods_are_refused,
    eviction_webhook_down,
    kube_proxy_parked,
    busy_owners,
)
THEMES = (*DRAIN_THEMES, *SETTINGS_THEMES)


def _deal(themes: tuple[Theme, ...], shuffle: str, number: int) -> Theme:
    deck = list(themes)
    random.Random(f"{shuffle}/{number // len(deck)}").shuffle(deck)
    return deck[number % len(deck)]


def theme_of(seed: int, number: int) -> Theme:
    return _deal(THEMES, f"{seed}/deck", number)


def second_theme_of(seed: int, number: int) -> Theme | None:
    """Return the second theme of a cluster, or None. Each deck of themes has every second theme twice."""
    draw = random.Random(f"{seed}/second/{number // len(THEMES)}")
    second_themes = SECOND_THEMES * 2
    first_themes = draw.sample(DRAIN_THEMES, len(second_themes))
    return dict(zip(first_themes, second_themes, strict=True)).get(theme_of(seed, number))


def constraint_of(seed: int, number: int) -> Theme | None:
    if number % 2 == 0:
        return None
    return _deal(CONSTRAINTS, f"{seed}/constraints", number // 2)


def generate(seed: int, number: int) -> Scenario:
    """Return a cluster of a run. It does not depend on the run's other clusters."""
    draw = random.Random(f"{seed}/{number}")
    draft = Draft(draw)
    for _ in range(draw.randint(2, 4) + len(draft.workers) // 3):
        add_ordinary_workload(draft)
    if draw.random() < 0.6:
        add_ordinary_action(draft)
    theme_of(seed, number)(draft)
    if add_second_theme := second_theme_of(seed, number):
        add_second_theme(draft)
    if add_constraint := constraint_of(seed, number):
        add_constraint(draft)

    reboots: tuple[str, ...] = ()
    if not draft.is_upgrade and not draft.settings:
        reboots = draw.choice((draft.workers, (CONTROL_PLANE, *draft.workers)))
    rollbacks: tuple[Attempt, ...] = ()
    if draft.is_upgrade and draft.rolls_back and not draft.settings:
        rollbacks = (Attempt(), Attempt(_remedy_flags(draft), types_answer=True))
    scenario = Scenario(
        workers=len(draft.workers),
        workloads=tuple(draft.workloads),
        reboots=reboots,
        settings=draft.settings,
        guards=tuple(draft.guards),
        actions=tuple(draft.actions),
        fault=draft.fault,
        attempts=_attempts(draft),
        rollbacks=rollbacks,
        parks_kube_proxy=draft.parks_kube_proxy,
        cordoned=draft.cordoned,
        tainted=draft.tainted,
    )
    layout = random.Random(f"{seed}/{number}/layout")
    if number % 4 != 0:
        scenario = _with_zones(scenario, layout)
    if number % 3 != 0:
        scenario = _with_pools(scenario, layout)
    return scenario


def _with_pools(scenario: Scenario, draw: random.Random) -> Scenario:
    """Put some workers into two pools, whatever their zones are, and select one pool as a group."""
    pools = {}
    for worker in worker_names(scenario.workers):
        if pool := draw.choice(("gpu", "storage", None)):
            pools[worker] = pool
    if not pools:
        return scenario
    selected = draw.choice(list(pools.values()))
    return _with_flag(replace(scenario, pools=pools), f"--group={POOL}={selected}")


def _with_zones(scenario: Scenario, draw: random.Random) -> Scenario:
    """Put most workers into two or three zones, and ask for batches that are larger than the zones allow."""
    names = ("a", "b") if scenario.workers <= 5 else ("a", "b", "c")
    zones = {}
    for worker in worker_names(scenario.workers):
        if draw.random() >= UNLABELED_SHARE:
            zones[worker] = draw.choice(names)
    scenario = replace(scenario, zones=zones)
    # A large first batch would take a bad version or setting to several workers, as the operator has asked.
    has_size = any(flag.startswith("--max-unavailable") for flag in scenario.attempts[0].flags)
    if scenario.fault or harm_of(scenario.settings) or has_size or not zones:
        return scenario
    return _with_flag(scenario, "--max-unavailable=3")


def _with_flag(scenario: Scenario, flag: str) -> Scenario:
    """Add a flag to each attempt that runs the command."""
    attempts = []
    for attempt in scenario.attempts:
        attempts.append(attempt if attempt.resumes else replace(attempt, flags=(*attempt.flags, flag)))
    return replace(scenario, attempts=tuple(attempts))


def _remedy_flags(draft: Draft) -> tuple[str, ...]:
    flags = list(draft.remedies)
    if draft.ignored:
        flags.append(f"--ignore-workloads={','.join(draft.ignored)}")
    return tuple(flags)


def _attempts(draft: Draft) -> tuple[Attempt, ...]:
    """Return the first attempt, and what the operator tries after a stop."""
    draw = draft.draw
    pace: tuple[str, ...] = draw.choice(((), (), (), ("--canary=w1", "--soak=4s")))
    if len(draft.workers) > 5 and not harm_of(draft.settings):
        pace = draw.choice((pace, ("--max-unavailable=25%",)))
    attempts = [Attempt(pace, types_answer=draw.random() < 0.2)]
    if draft.settings:  # after a stop, the operator returns to the old file
        return tuple(attempts)
    remedies = _remedy_flags(draft)
    if draft.fault or not remedies:
        # A flag that has nothing to do with the stop must not get past it.
        attempts.append(Attempt((*pace, "--ignore-gates=errors")))
    if draft.ignored and not draft.remedies and draw.random() < 0.5:
        attempts.append(Attempt(remedies, resumes=True))
    elif remedies:
        attempts.append(Attempt((*pace, *remedies), types_answer=draw.random() < 0.3))
    return tuple(attempts)
