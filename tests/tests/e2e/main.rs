//! End to end: three real `palyrad` processes with real TLS and real disks, the real `palyra`, and nodes that
//! behave and nodes that don't.
#![allow(clippy::unwrap_used)]

mod admins;
mod agents;
mod api;
mod approvals;
mod attacks;
mod authorities;
mod certificates;
mod console;
mod copies;
mod damage;
mod depth;
mod disks;
mod dispatch;
mod faults;
mod hostile;
mod lists;
mod liveness;
mod moves;
mod operations;
mod pairing;
mod policy;
mod quic;
mod replace;
mod revocation;
mod sandboxes;
mod selections;
mod unclean;
mod vault;
mod workers;

use palyra_tests::runner::{self, Test};

/// A cluster of three and its machines take a quarter of a processor.
const CLUSTERS: usize = 4;

/// In this order: what breaks replicas comes last.
const TESTS: &[Test] = &[
    ("birth_gives_three_voters", |c| {
        Box::pin(operations::birth_gives_three_voters(c))
    }),
    ("a_foreign_data_folder_is_refused", |c| {
        Box::pin(async { operations::a_foreign_data_folder_is_refused(c) })
    }),
    ("an_unknown_key_in_a_config_is_named", |c| {
        Box::pin(async { operations::an_unknown_key_in_a_config_is_named(c) })
    }),
    ("a_port_in_use_is_named", |c| {
        Box::pin(async { operations::a_port_in_use_is_named(c) })
    }),
    ("a_pin_pairs_across_three_replicas", |c| {
        Box::pin(pairing::a_pin_pairs_across_three_replicas(c))
    }),
    ("a_day_goes_by_in_the_console", |_| {
        Box::pin(async { console::a_day_goes_by_in_the_console() })
    }),
    ("a_secret_stays_sealed_through_rekeys", |_| {
        Box::pin(vault::a_secret_stays_sealed_through_rekeys())
    }),
    ("a_ticket_pairs", |c| Box::pin(pairing::a_ticket_pairs(c))),
    ("a_pairing_goes_on_after_an_interruption", |c| {
        Box::pin(pairing::a_pairing_goes_on_after_an_interruption(c))
    }),
    ("a_rejected_machine_hears_why", |c| {
        Box::pin(pairing::a_rejected_machine_hears_why(c))
    }),
    ("wrong_pins_burn_the_code", |c| {
        Box::pin(pairing::wrong_pins_burn_the_code(c))
    }),
    ("grants_are_asked_for_and_decided_by_others", |c| {
        Box::pin(approvals::grants_are_asked_for_and_decided_by_others(c))
    }),
    ("a_pairing_is_decided_by_another_operator", |c| {
        Box::pin(approvals::a_pairing_is_decided_by_another_operator(c))
    }),
    ("what_nobody_decides_ends_in_time", |c| {
        Box::pin(async { approvals::what_nobody_decides_ends_in_time(c) })
    }),
    ("curl_does_what_palyra_does", |c| {
        Box::pin(api::curl_does_what_palyra_does(c))
    }),
    ("a_policy_is_tried_set_explained_and_removed", |c| {
        Box::pin(policy::a_policy_is_tried_set_explained_and_removed(c))
    }),
    ("a_list_names_what_other_commands_take", |c| {
        Box::pin(lists::a_list_names_what_other_commands_take(c))
    }),
    ("the_journal_says_who_did_what", |c| {
        Box::pin(lists::the_journal_says_who_did_what(c))
    }),
    ("nodes_are_found_and_cordoned", |c| {
        Box::pin(selections::nodes_are_found_and_cordoned(c))
    }),
    ("the_shell_is_told_what_there_is", |c| {
        Box::pin(lists::the_shell_is_told_what_there_is(c))
    }),
    ("one_code_pairs_one_of_two_machines", |c| {
        Box::pin(pairing::one_code_pairs_one_of_two_machines(c))
    }),
    ("expired_and_revoked_codes_are_refused", |c| {
        Box::pin(pairing::expired_and_revoked_codes_are_refused(c))
    }),
    ("frames_that_are_no_messages_get_a_code", |c| {
        Box::pin(pairing::frames_that_are_no_messages_get_a_code(c))
    }),
    ("every_replica_reaches_the_node", |c| {
        Box::pin(dispatch::every_replica_reaches_the_node(c))
    }),
    ("failures_say_what_failed", |c| {
        Box::pin(dispatch::failures_say_what_failed(c))
    }),
    ("bad_requests_are_refused_and_leave_nothing", |c| {
        Box::pin(dispatch::bad_requests_are_refused(c))
    }),
    ("the_person_at_the_machine_is_asked", |c| {
        Box::pin(dispatch::the_person_at_the_machine_is_asked(c))
    }),
    ("a_cancelled_job_ends_on_the_node", |c| {
        Box::pin(dispatch::a_cancelled_job_ends_on_the_node(c))
    }),
    ("a_once_job_is_not_run_again_by_a_new_agent", |c| {
        Box::pin(dispatch::a_once_job_is_not_run_again(c))
    }),
    ("what_a_program_writes_is_seen_at_every_replica", |c| {
        Box::pin(depth::what_a_program_writes_is_seen(c))
    }),
    ("what_fails_for_a_while_is_tried_again", |c| {
        Box::pin(depth::what_fails_for_a_while_is_tried_again(c))
    }),
    ("slots_and_queues_are_kept", |c| {
        Box::pin(depth::slots_and_queues_are_kept(c))
    }),
    ("results_late_foreign_or_twice_change_nothing", |c| {
        Box::pin(hostile::results_late_foreign_or_twice(c))
    }),
    ("messages_in_anothers_name_end_the_stream", |c| {
        Box::pin(hostile::messages_in_anothers_name(c))
    }),
    ("certificates_are_good_for_their_role_only", |c| {
        Box::pin(hostile::certificates_for_their_role_only(c))
    }),
    ("a_certificate_of_another_cluster_is_refused", |c| {
        Box::pin(hostile::another_clusters_certificate(c))
    }),
    ("a_reader_that_stalls_holds_up_nobody", |c| {
        Box::pin(hostile::a_reader_that_stalls_holds_up_nobody(c))
    }),
    ("pairing_messages_out_of_order_are_refused", |c| {
        Box::pin(hostile::pairing_messages_out_of_order(c))
    }),
    ("a_nonce_is_worth_nothing_on_another_connection", |c| {
        Box::pin(hostile::a_nonce_on_another_connection(c))
    }),
    ("a_node_without_streams_polls", |c| {
        Box::pin(hostile::a_node_without_streams_polls(c))
    }),
    ("a_renewed_certificate_works_beside_the_old", |c| {
        Box::pin(hostile::a_renewed_certificate_works_beside_the_old(c))
    }),
    ("certificates_that_live_seconds", |c| {
        Box::pin(certificates::certificates_that_live_seconds(c))
    }),
    ("copies_of_a_credential_all_work", |c| {
        Box::pin(admins::copies_of_a_credential_all_work(c))
    }),
    ("the_last_admin_does_not_leave_unasked", |c| {
        Box::pin(async { admins::the_last_admin_does_not_leave_unasked(c) })
    }),
    ("an_admin_is_let_in_from_a_replicas_machine", |c| {
        Box::pin(admins::an_admin_is_let_in_from_a_replicas_machine(c))
    }),
    ("a_node_lives_on_quic_alone", |c| {
        Box::pin(quic::a_node_lives_on_quic_alone(c))
    }),
    ("without_udp_a_node_falls_back_and_says_so", |c| {
        Box::pin(quic::without_udp_a_node_falls_back_and_says_so(c))
    }),
    ("a_session_survives_a_change_of_address", |c| {
        Box::pin(quic::a_session_survives_a_change_of_address(c))
    }),
    ("the_agent_runs_in_the_background", |c| {
        Box::pin(dispatch::the_agent_runs_in_the_background(c))
    }),
    ("an_agent_is_started_as_before", |c| {
        Box::pin(agents::an_agent_is_started_as_before(c))
    }),
    ("a_job_restarts_its_own_agent", |c| {
        Box::pin(agents::a_job_restarts_its_own_agent(c))
    }),
    ("a_ticket_pairs_at_the_address_given", |c| {
        Box::pin(async { agents::a_ticket_pairs_at_the_address_given(c) })
    }),
    ("a_node_is_told_where_its_cluster_is", |c| {
        Box::pin(agents::a_node_is_told_where_its_cluster_is(c))
    }),
    // First of those about workers: the cluster has no policy until then.
    ("the_attack_table_over_the_wire", |c| {
        Box::pin(attacks::the_attack_table_over_the_wire(c))
    }),
    ("old_fences_and_failed_cleanups", |c| {
        Box::pin(unclean::old_fences_and_failed_cleanups(c))
    }),
    ("a_policy_is_changed_by_what_was_shown", |c| {
        Box::pin(workers::a_policy_is_changed_by_what_was_shown(c))
    }),
    ("a_runs_lines_are_followed", |c| {
        Box::pin(workers::a_runs_lines_are_followed(c))
    }),
    ("operators_hold_a_worker", |c| {
        Box::pin(workers::operators_hold_a_worker(c))
    }),
    ("workers_are_held_by_selection", |c| {
        Box::pin(selections::workers_are_held_by_selection(c))
    }),
    ("a_changed_tool_is_never_run", |c| {
        Box::pin(workers::a_changed_tool_is_never_run(c))
    }),
    ("a_revoked_worker_has_nothing", |c| {
        Box::pin(workers::a_revoked_worker_has_nothing(c))
    }),
    ("a_dead_workers_run_goes_on_elsewhere", |c| {
        Box::pin(workers::a_dead_workers_run_goes_on_elsewhere(c))
    }),
    ("runs_succeed_on_ordinary_machines", |c| {
        Box::pin(sandboxes::runs_succeed_on_ordinary_machines(c))
    }),
    ("who_cannot_begin_a_run_gets_none", |c| {
        Box::pin(sandboxes::who_cannot_begin_a_run_gets_none(c))
    }),
    ("a_run_survives_the_leader", |c| {
        Box::pin(workers::a_run_survives_the_leader(c))
    }),
    ("a_node_survives_each_replica_in_turn", |c| {
        Box::pin(faults::a_node_survives_each_replica_in_turn(c))
    }),
    ("work_in_flight_ends_right", |c| {
        Box::pin(depth::work_in_flight_ends_right(c))
    }),
    ("work_goes_on_after_the_leader_is_killed", |c| {
        Box::pin(faults::work_goes_on_after_the_leader_is_killed(c))
    }),
    ("a_frozen_replica_is_left", |c| {
        Box::pin(faults::a_frozen_replica_is_left(c))
    }),
    ("every_look_of_a_stream_is_answered", |c| {
        Box::pin(liveness::every_look_of_a_stream_is_answered(c))
    }),
    ("a_replica_that_stops_moves_its_nodes", |c| {
        Box::pin(liveness::a_replica_that_stops_moves_its_nodes(c))
    }),
    ("a_lost_node_is_suspect_and_comes_back_elsewhere", |c| {
        Box::pin(liveness::a_lost_node_is_suspect_and_comes_back_elsewhere(c))
    }),
    ("an_agent_that_stops_is_offline_at_once", |c| {
        Box::pin(liveness::an_agent_that_stops_is_offline_at_once(c))
    }),
    ("replicas_that_move_are_found", |c| {
        Box::pin(moves::replicas_that_move_are_found(c))
    }),
    ("replicas_that_all_move_are_told_once", |c| {
        Box::pin(moves::replicas_that_all_move_are_told_once(c))
    }),
    ("a_revoked_device_is_out_everywhere", |c| {
        Box::pin(faults::a_revoked_device_is_out_everywhere(c))
    }),
    ("a_woken_replica_serves_no_revoked_request", |c| {
        Box::pin(revocation::a_woken_replica_serves_no_revoked_request(c))
    }),
    ("a_device_is_revoked_removed_and_purged", |c| {
        Box::pin(revocation::a_device_is_revoked_removed_and_purged(c))
    }),
    ("a_feed_hops_between_replicas", |c| {
        Box::pin(revocation::a_feed_hops_between_replicas(c))
    }),
    // After the revocations: they have to reach a replica that was removed a moment ago, and would wait for this one.
    ("a_join_token_is_good_once", |c| {
        Box::pin(operations::a_join_token_is_good_once(c))
    }),
    ("every_format_is_what_it_says", |c| {
        Box::pin(async { operations::every_format_is_what_it_says(c) })
    }),
    ("commands_leave_a_frozen_replica", |c| {
        Box::pin(operations::commands_leave_a_frozen_replica(c))
    }),
    ("a_watch_goes_on_elsewhere", |c| {
        Box::pin(operations::a_watch_goes_on_elsewhere(c))
    }),
    ("authorities_are_replaced_one_and_all", |c| {
        Box::pin(authorities::authorities_are_replaced_one_and_all(c))
    }),
    ("a_stranger_checks_the_lists_of_revoked_certificates", |c| {
        Box::pin(authorities::a_stranger_checks_the_lists_of_revoked_certificates(
            c,
        ))
    }),
    ("the_root_is_replaced_while_nodes_come_and_go", |c| {
        Box::pin(authorities::the_root_is_replaced_while_nodes_come_and_go(c))
    }),
    ("the_journal_holds", |c| {
        Box::pin(async { operations::the_journal_holds(c) })
    }),
    ("one_changed_byte_is_found", |c| {
        Box::pin(damage::one_changed_byte_is_found(c))
    }),
    ("an_old_copy_takes_no_part", |c| {
        Box::pin(copies::an_old_copy_takes_no_part(c))
    }),
    ("a_removed_replica_is_told_so", |c| {
        Box::pin(copies::a_removed_replica_is_told_so(c))
    }),
    ("a_replica_that_differs_is_replaced", |c| {
        Box::pin(replace::a_replica_that_differs_is_replaced(c))
    }),
    ("a_folder_from_the_future_is_refused", |c| {
        Box::pin(damage::a_folder_from_the_future_is_refused(c))
    }),
    ("a_replica_without_its_database_stays_out", |c| {
        Box::pin(damage::a_replica_without_its_database_stays_out(c))
    }),
    ("a_disk_may_be_well_again", |c| {
        Box::pin(disks::a_disk_may_be_well_again(c))
    }),
    ("a_full_disk_stops_one_replica", |c| {
        Box::pin(damage::a_full_disk_stops_one_replica(c))
    }),
];

/// The tests that `tests/console` runs.
const CONSOLE: &[Test] = &[
    ("groups_of_the_company_decide_the_role", |_| {
        Box::pin(async { console::sign_in::groups_of_the_company_decide_the_role() })
    }),
    ("a_company_sign_in_outlives_replicas_and_keys", |_| {
        Box::pin(async { console::sign_in::a_company_sign_in_outlives_replicas_and_keys() })
    }),
    ("a_login_outlives_its_replica", |_| {
        Box::pin(async { console::sign_in::a_login_outlives_its_replica() })
    }),
    ("all_of_it_works_behind_nginx", |_| {
        Box::pin(async { console::fronts::all_of_it_works_behind_nginx() })
    }),
    ("one_dns_name_carries_a_page_over", |_| {
        Box::pin(async { console::fronts::one_dns_name_carries_a_page_over() })
    }),
    ("hostile_text_stays_text_without_javascript", |_| {
        Box::pin(async { console::pages::hostile_text_stays_text_without_javascript() })
    }),
    ("axe_finds_nothing_in_either_theme", |_| {
        Box::pin(async { console::pages::axe_finds_nothing_in_either_theme() })
    }),
    ("a_page_of_a_large_fleet_keeps_its_budget", |_| {
        Box::pin(async { console::pages::a_page_of_a_large_fleet_keeps_its_budget() })
    }),
    ("a_page_outlives_its_replica_and_says_what_it_lacks", |_| {
        Box::pin(async { console::faults::a_page_outlives_its_replica_and_says_what_it_lacks() })
    }),
    ("an_ended_session_leads_back_to_what_was_typed", |_| {
        Box::pin(async { console::faults::an_ended_session_leads_back_to_what_was_typed() })
    }),
    ("every_other_action_is_carried_out", |_| {
        Box::pin(async { console::faults::every_other_action_is_carried_out() })
    }),
];

fn main() {
    let console = std::env::args().any(|word| word == "--console");
    std::process::exit(runner::share(if console { CONSOLE } else { TESTS }, CLUSTERS));
}
