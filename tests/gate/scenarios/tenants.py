"""No workload stops or steers Kubefort. `make bench-tenant` has more attacks."""

from tests.support.cluster import tenant_cases as cases
from tests.support.cluster.operator import Operator
from tests.support.cluster.tenant_watch import watch


def a_tenant_stops_and_steers_nothing(operator: Operator) -> None:
    attacks = (cases.odd_subpath, cases.made_up_token, cases.forged_eviction, cases.foreign_diff_ids)
    window = watch(operator, attacks, seconds=30)
    assert window.not_in_effect == {}, window
    assert window.unmeasured == [], window
    assert window.shared_harms == [], window
    assert window.harms == {}, window
