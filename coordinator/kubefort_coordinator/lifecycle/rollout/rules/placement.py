"""Estimate where the scheduler can put a pod, in a copy of the cluster that can be changed.

It applies the default scheduler's filters (k8s.io/kubernetes/pkg/scheduler/framework/plugins), but knows nothing of
preemption, of autoscalers, or of which node scores best. Only the scheduler knows for certain.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import replace

from kubefort.model.document import Object

from kubefort_coordinator.lifecycle.rollout.rules.view import CORDON_TAINT, DisruptionBudget, NodeView, PodView, View
from kubefort_coordinator.lifecycle.workloads import scheduling
from kubefort_coordinator.lifecycle.workloads.owners import PodOwner

NodeFilter = Callable[[NodeView], bool]
BudgetName = tuple[str, str]

MAX_BUDGETS = 200
"""The most budgets of one namespace that are considered."""
MAX_WORK = 2_000_000
"""How many comparisons the pods of one namespace may cost. After that, only their resource requests count."""
CANDIDATES = 5
"""How many suitable nodes are compared. Like the scheduler, the estimate does not look at all of a large cluster."""


class Placement:
    """The pods of a view on their nodes. `cordoned` names the nodes that accept no new pods, and may be changed."""

    def __init__(self, view: View) -> None:
        self.cordoned = {node.name for node in view.nodes if node.is_cordoned}
        self._view = view
        self._nodes = {node.name: node for node in view.nodes}
        self._search_order = deque(node for node in view.nodes if node.is_ready)
        self._copies = 0

        # Indexes of the pods; each inner dict is by UID. Pods that are not scheduled have the node None.
        self._by_node: defaultdict[str | None, dict[str, PodView]] = defaultdict(dict)
        self._by_workload: defaultdict[PodOwner, dict[str, PodView]] = defaultdict(dict)
        self._by_namespace: defaultdict[str, dict[str, PodView]] = defaultdict(dict)
        self._with_anti_affinity: defaultdict[str, dict[str, PodView]] = defaultdict(dict)  # by namespace

        self._requested: defaultdict[str | None, Counter[str]] = defaultdict(Counter)  # node -> resource -> amount
        self._comparisons: Counter[str] = Counter()  # namespace -> how much of MAX_WORK it has used

        self._budgets: defaultdict[str, list[DisruptionBudget]] = defaultdict(list)  # by namespace
        for budget in view.budgets:
            self._budgets[budget.namespace].append(budget)
        self._cost_of_budgets = {
            namespace: sum(_cost(budget.selector) for budget in budgets[:MAX_BUDGETS])
            for namespace, budgets in self._budgets.items()
        }
        self._budgets_by_labels: dict[tuple[str, frozenset[tuple[str, str]]], list[BudgetName]] = {}
        self._spare: Counter[BudgetName] = Counter()
        for pod in view.pods:
            if not pod.is_terminating:
                self.add(pod)
        # Adding a ready pod has counted as a gain, but the budgets' statuses include these pods already.
        self._spare = Counter({(budget.namespace, budget.name): budget.spare for budget in view.budgets})

    # The pods

    def add(self, pod: PodView) -> None:
        for index in self._indexes_of(pod):
            index[pod.uid] = pod
        self._requested[pod.node].update(pod.constraints.requests)
        if pod.is_ready:
            self._spare.update(self.budgets_of(pod))

    def remove(self, pod: PodView) -> None:
        for index in self._indexes_of(pod):
            del index[pod.uid]
        self._requested[pod.node].subtract(pod.constraints.requests)
        if pod.is_ready:
            self._spare.subtract(self.budgets_of(pod))

    def _indexes_of(self, pod: PodView) -> Iterator[dict[str, PodView]]:
        yield self._by_node[pod.node]
        yield self._by_workload[pod.workload]
        yield self._by_namespace[pod.namespace]
        if pod.constraints.anti_affinity:
            yield self._with_anti_affinity[pod.namespace]

    def copy_of(self, pod: PodView, node: str | None) -> PodView:
        """Return a replacement for a pod. It is not ready, is newer than every other pod, and has not been added."""
        self._copies += 1
        return replace(
            pod,
            uid=f"copy-{self._copies}",
            node=node,
            created=f"9999-{self._copies:09}",  # as text, it sorts after every real timestamp
            is_ready=False,
            restarts=0,
            last_run=None,
            unschedulable=None if node else "no node is suitable",
        )

    def pods_on(self, node: str | None) -> list[PodView]:
        """Return the pods on a node that a drain can evict. With None, return those that have no node."""
        return [pod for pod in self._by_node[node].values() if not pod.stays]

    def pods_of(self, workload: PodOwner) -> Collection[PodView]:
        return self._by_workload[workload].values()

    def view_around(self, nodes: Iterable[str]) -> View:
        """Return the view that a drain of these nodes needs."""
        return self.view_of(pod.workload for node in nodes for pod in self.pods_on(node))

    def view_of(self, workloads: Iterable[PodOwner]) -> View:
        """Return a view with all pods of these workloads."""
        pods = [pod for workload in dict.fromkeys(workloads) for pod in self.pods_of(workload)]
        return View(pods, self._view.owners)

    # The budgets

    def budgets_of(self, pod: PodView) -> Sequence[BudgetName]:
        """Return the namespace and the name of each budget that selects a pod."""
        budgets = self._budgets[pod.namespace][:MAX_BUDGETS]
        if not budgets:
            return ()
        key = (pod.namespace, frozenset(pod.labels.items()))
        if key not in self._budgets_by_labels:
            matching = []
            if self._charge_comparisons(pod, self._cost_of_budgets[pod.namespace]):
                matching = [budget for budget in budgets if scheduling.selects(budget.selector, pod.labels)]
            self._budgets_by_labels[key] = [(budget.namespace, budget.name) for budget in matching]
        return self._budgets_by_labels[key]

    def spare(self, budget: BudgetName) -> int:
        """Return how many more ready pods a budget can lose."""
        return max(0, self._spare[budget])

    # The scheduler

    def find_node(self, pod: PodView) -> str | None:
        """Return a node for a replacement of `pod`, or None if there is none.

        Of the first CANDIDATES nodes that suit the pod, it takes the least crowded. The search advances
        `_search_order`, so a second call can return another node.
        """
        owner = self._view.owners.get(pod.workload)
        if owner is not None and owner.node is not None:  # its template names a node, which bypasses the scheduler
            return owner.node
        filters = self._filters(pod)

        def suits(node: NodeView) -> bool:
            return self._is_open(node, pod) and self._has_capacity(node, pod) and all(fits(node) for fits in filters)

        # A node that is being drained is the emptiest, so a pod that tolerates the cordon must be expected to return.
        current_node = self._nodes.get(pod.node or "")
        if (
            current_node is not None
            and current_node.is_ready
            and current_node.name in self.cordoned
            and suits(current_node)
        ):
            return current_node.name
        # Each search continues where the last one has ended, so that replacements spread over the nodes.
        candidates: list[str] = []
        for _ in range(len(self._search_order)):
            self._search_order.rotate(-1)
            node = self._search_order[0]
            if suits(node):
                candidates.append(node.name)
            if len(candidates) == CANDIDATES:
                break
        return min(candidates, key=lambda name: self._crowding(name, pod), default=None)

    def lacks_only_capacity(self, pod: PodView) -> bool:
        """Return whether a node other than its own would suit a pod, if that were uncordoned and had free resources."""
        filters = self._filters(pod)
        other_nodes = (node for node in self._search_order if node.name != pod.node)
        return any(all(fits(node) for fits in filters) for node in other_nodes)

    def _crowding(self, node: str, pod: PodView) -> tuple[bool, int, int]:
        """Rank a node for a pod; the lowest is chosen. The scheduler also prefers to spread a workload."""
        neighbors = self._by_node[node].values()
        siblings = sum(neighbor.workload == pod.workload for neighbor in neighbors)
        is_uncordoned = node not in self.cordoned  # a node that is being drained will be the emptiest
        return is_uncordoned, siblings, len(neighbors)

    def _is_open(self, node: NodeView, pod: PodView) -> bool:
        """Return whether a node is not cordoned, or the pod tolerates that."""
        return node.name not in self.cordoned or scheduling.tolerates(pod.constraints.node_rules, CORDON_TAINT)

    def _has_capacity(self, node: NodeView, pod: PodView) -> bool:
        if not node.allocatable:
            return True
        requested = self._requested[node.name]
        for resource, amount in pod.constraints.requests.items():
            if requested[resource] + amount > node.allocatable.get(resource, 0.0) * (1 + 1e-9):  # sums of floats
                return False
        return True

    def _charge_comparisons(self, pod: PodView, comparisons: int) -> bool:
        """Count comparisons against the pod's namespace. Return False once that has used up MAX_WORK.

        The caller then skips its rule, so that one tenant cannot make the estimate arbitrarily slow.
        """
        self._comparisons[pod.namespace] += comparisons
        return self._comparisons[pod.namespace] <= MAX_WORK

    def _filters(self, pod: PodView) -> list[NodeFilter]:
        """Return the conditions that a node must meet for a pod, other than free resources and the cordon."""
        constraints = pod.constraints
        cost = _cost(constraints.node_rules)

        def is_admitted(node: NodeView) -> bool:
            if not self._charge_comparisons(pod, cost):
                return True  # the namespace has used up MAX_WORK, so the rule is skipped
            return scheduling.admits(constraints.node_rules, node.labels, node.taints, node.name)

        filters: list[NodeFilter] = [self._volume_filter(pod), is_admitted]
        if constraints.host_ports:
            filters.append(lambda node: self._has_free_ports(node, pod))
        filters.extend(self._affinity_filter(pod, term) for term in constraints.affinity)
        filters.append(self._anti_affinity_filter(pod))
        filters.extend(self._spread_filter(pod, rule) for rule in constraints.spread)
        return filters

    def _volume_filter(self, pod: PodView) -> NodeFilter:
        claims = ((pod.namespace, claim) for claim in pod.claims)
        affinities = [self._view.volumes[claim] for claim in claims if claim in self._view.volumes]
        return lambda node: all(scheduling.matches_any(terms, node.labels, node.name) for terms in affinities)

    def _has_free_ports(self, node: NodeView, pod: PodView) -> bool:
        neighbors = self._by_node[node.name].values()
        return all(pod.constraints.host_ports.isdisjoint(neighbor.constraints.host_ports) for neighbor in neighbors)

    def _affinity_filter(self, pod: PodView, term: Object) -> NodeFilter:
        """Return the filter for one required podAffinity term. It accepts every node if that cannot be evaluated."""
        key = term.get("topologyKey", "")
        domains = self._count_by_domain(pod, term)
        if domains is None:
            return lambda node: True
        if not domains and _term_selects(term, pod, pod):  # the first pod of a group that attracts itself
            return lambda node: key in node.labels
        return lambda node: node.labels.get(key) in domains

    def _anti_affinity_filter(self, pod: PodView) -> NodeFilter:
        """Return the filter for the pod's own terms, and for those of the other pods in its namespace."""
        forbidden: set[tuple[str, str]] = set()  # node labels, as (key, value)
        for term in pod.constraints.anti_affinity:
            # A domain is a value of the term's `topologyKey`, such as a zone. A term that cannot be evaluated forbids
            # none.
            domains = self._count_by_domain(pod, term) or ()
            forbidden.update((term.get("topologyKey", ""), domain) for domain in domains)
        for other_pod in self._with_anti_affinity[pod.namespace].values():
            terms = other_pod.constraints.anti_affinity
            if not self._charge_comparisons(pod, len(terms) + _cost(terms)):
                break
            for term in terms:
                domain = self._domain_of(other_pod, term)
                if other_pod.uid != pod.uid and domain is not None and _term_selects(term, other_pod, pod):
                    forbidden.add((term.get("topologyKey", ""), domain))
        return lambda node: forbidden.isdisjoint(node.labels.items())

    def _spread_filter(self, pod: PodView, rule: Object) -> NodeFilter:
        """Return the filter for one TopologySpreadConstraint. It accepts every node if that cannot be evaluated."""
        key = rule.get("topologyKey", "")
        counts = self._count_by_domain(pod, rule)
        if counts is None:
            return lambda node: True
        is_affordable = self._charge_comparisons(pod, len(self._nodes) * _cost(pod.constraints.node_rules))
        if not is_affordable:
            return lambda node: True

        domains = self._eligible_domains(pod, rule)
        fewest_pods = 0  # as in the scheduler, while there are fewer domains than minDomains
        if len(domains) >= (rule.get("minDomains") or 1):
            fewest_pods = min(counts[domain] for domain in domains)
        most_other_pods = fewest_pods + rule.get("maxSkew", 1)
        if _term_selects(rule, pod, pod):  # the pod itself will count too
            most_other_pods -= 1
        return lambda node: key in node.labels and counts[node.labels[key]] <= most_other_pods

    def _eligible_domains(self, pod: PodView, rule: Object) -> set[str]:
        """Return the topology domains among which a TopologySpreadConstraint compares the numbers of pods."""
        key = rule.get("topologyKey", "")
        # By default a tainted or cordoned node counts as a domain, so it can keep pods from all the others.
        honors_taints = rule.get("nodeTaintsPolicy") == "Honor"
        domains = set()
        for node in self._nodes.values():
            if honors_taints and not self._is_open(node, pod):
                continue
            taints = node.taints if honors_taints else ()
            domain = node.labels.get(key)
            if domain is not None and scheduling.admits(pod.constraints.node_rules, node.labels, taints, node.name):
                domains.add(domain)
        return domains

    def _count_by_domain(self, pod: PodView, term: Object) -> Counter[str] | None:
        """Count the other pods that a term of `pod` selects, by topology domain. Return None if that is unknown."""
        if term.get("namespaceSelector") is not None:
            return None
        counts: Counter[str] = Counter()
        cost = _cost(term)
        for namespace in term.get("namespaces") or (pod.namespace,):
            pods = self._by_namespace[namespace].values()
            if not self._charge_comparisons(pod, (1 + len(pods)) * cost):
                return None
            for other_pod in pods:
                domain = self._domain_of(other_pod, term)
                if other_pod.uid != pod.uid and domain is not None and _term_selects(term, pod, other_pod):
                    counts[domain] += 1
        return counts

    def _domain_of(self, pod: PodView, term: Object) -> str | None:
        """Return the value of a term's topologyKey on a pod's node, or None if there is none."""
        if pod.node not in self._nodes:
            return None
        return self._nodes[pod.node].labels.get(term.get("topologyKey", ""))


def _cost(rule: object) -> int:
    """Return as how many comparisons one use of a selector counts. A tenant can give it thousands of requirements."""
    return 1 + len(repr(rule)) // 250


def _term_selects(term: Object, holder: PodView, candidate: PodView) -> bool:
    """Return whether a PodAffinityTerm or a TopologySpreadConstraint of the pod `holder` selects a pod."""
    selector = term.get("labelSelector")
    if selector is None or candidate.namespace not in (term.get("namespaces") or (holder.namespace,)):
        return False
    return scheduling.selects(selector, candidate.labels)
