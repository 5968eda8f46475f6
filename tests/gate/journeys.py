"""The release suite: the journeys that a release must pass. Whatever is added here displaces something else.

A journey builds one cluster, and takes it through its scenarios in order. A scenario gets a healthy cluster and hands a
healthy one back, so it can also run alone: `make gate ONLY=quickstart/all_hosts_lose_power`.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass

from tests.gate import clusters
from tests.gate.requirements import ADDONS_JOURNEY
from tests.gate.scenarios import (
    access,
    addons,
    adopted,
    applications,
    bad_settings,
    colleagues,
    crashes,
    diagnosis,
    hand_back,
    healing,
    joining,
    network_policies,
    patches,
    restores,
    rollouts,
    run_modes,
    self_upgrades,
    tenants,
    virtual_ip,
    virtual_machine,
)
from tests.lab import Lab
from tests.support.cluster.operator import Operator


@dataclass(frozen=True)
class Journey:
    """CI runs the journeys that are in the `core`."""

    name: str
    cluster: Callable[[Lab], AbstractContextManager[Operator]]
    scenarios: tuple[Callable[[Operator], None], ...]
    core: bool = False


JOURNEYS = (
    Journey(
        "quickstart",
        clusters.four_hosts_from_the_package,
        (
            joining.the_cluster_is_as_the_readme_says,
            joining.a_second_run_changes_nothing,
            access.revoking_ends_access,
            diagnosis.doctor_tries_pods_on_all_nodes,
            rollouts.an_upgrade_fails_no_request,
            diagnosis.frozen_processes_are_reported_at_once,
            diagnosis.checks_have_left_no_events,
            healing.the_first_host_dies,
            healing.all_hosts_lose_power,
            healing.drift_is_repaired,
            healing.the_pod_network_is_repaired,
            healing.the_service_of_dns_is_repaired,
            tenants.a_tenant_stops_and_steers_nothing,
            joining.a_worker_leaves_and_joins_again,
        ),
        core=True,
    ),
    Journey(
        "lived-in",
        clusters.five_hosts_with_real_applications,
        (
            applications.through_an_upgrade,
            applications.through_a_rolling_reboot,
            applications.through_the_death_of_the_leading_host,
            applications.through_a_power_loss,
        ),
    ),
    Journey(
        "run-modes",
        clusters.one_host_in_each_run_mode,
        (
            run_modes.units_and_containers_are_repaired,
            virtual_ip.a_planned_move_breaks_nothing,
            virtual_ip.watches_leave_a_frozen_holder,
            virtual_ip.a_former_holder_leaves_its_stopped_api_server,
            virtual_ip.stalls_and_overload_break_no_connection,
            run_modes.a_conversion_fails_no_request,
            run_modes.every_run_mode_returns_after_a_power_loss,
        ),
    ),
    Journey(
        "disasters",
        clusters.three_hosts_with_one_coordinator,
        (
            crashes.an_upgrade_survives_faults_between_its_phases,
            crashes.a_conversion_survives_crashes_at_every_step,
            restores.a_snapshot_brings_back_a_lost_quorum,
            restores.a_backup_brings_back_the_cluster_on_a_new_host,
        ),
    ),
    Journey(
        "adoption",
        clusters.four_hosts_adopted_from_kubeadm,
        (
            rollouts.an_upgrade_is_rolled_back,
            adopted.applications_survive_the_first_host,
            joining.a_removed_worker_keeps_no_credentials,
        ),
    ),
    Journey(
        "hand-back",
        clusters.four_hosts_on_an_earlier_patch,
        (
            hand_back.a_member_keeps_its_routes_without_the_package,
            hand_back.kubeadm_takes_the_cluster_and_gives_it_back,  # last, because its pod network then is external
        ),
    ),
    Journey(
        "one-host",
        clusters.one_host,
        (
            diagnosis.a_support_bundle_has_no_keys,
            rollouts.an_upgrade_leaves_the_only_pod_in_place,
            rollouts.the_coordinator_reboots_its_own_host,
            healing.all_hosts_lose_power,
            virtual_machine.a_bare_machine_joins_reboots_and_loses_power,
        ),
    ),
    Journey(
        "self-upgrade",
        clusters.four_hosts_on_the_last_release,
        (
            self_upgrades.a_package_that_fails_late_is_rolled_back,
            self_upgrades.a_self_upgrade_restarts_nothing,
            self_upgrades.the_next_rollout_brings_new_flags,
            self_upgrades.a_backup_of_the_last_release_restores,
        ),
    ),
    Journey(
        "bad-settings",
        clusters.four_hosts_from_a_file,
        (
            bad_settings.doctor_names_a_drop_in_that_fails_at_boot,
            bad_settings.an_api_server_is_reverted_without_the_leader,
            bad_settings.good_settings_are_in_force_and_stay,
            bad_settings.a_kubelet_that_keeps_exiting_is_reverted,
            bad_settings.a_file_that_stops_new_pods_reaches_one_host,
        ),
    ),
    Journey(
        "unattended",
        clusters.four_hosts_on_an_earlier_patch,
        (
            patches.a_wrong_site_changes_nothing,
            patches.a_patch_is_installed_in_its_window,
            patches.a_bad_patch_stops_at_one_host,
            colleagues.files_say_that_they_are_managed,
            colleagues.a_repair_is_a_kubernetes_event,
            colleagues.nodes_shows_the_versions_of_runc_and_etcd,
            colleagues.doctor_leads_from_kubeadm_join_to_a_working_node,
            colleagues.a_dead_worker_is_replaced_under_its_own_name,
        ),
    ),
)

OFFICIAL_JOURNEYS = (
    *JOURNEYS,
    Journey(
        ADDONS_JOURNEY,
        addons.three_bare_hosts_with_internet_access,
        (
            addons.a_claim_is_bound_and_outlives_its_pod,
            addons.kubectl_top_shows_nodes_and_pods,
            addons.a_policy_denies_a_connection,  # last, so that the others test what --basic-addons has installed
        ),
    ),
    Journey(
        "policies",
        network_policies.one_virtual_machine,
        (
            network_policies.policies_allow_only_what_they_name,
            network_policies.a_broken_enforcer_is_reported_and_repaired,
            network_policies.no_pod_is_unprotected_after_a_power_cut,
        ),
    ),
)
"""Those of `make gate SOURCE=official`."""
