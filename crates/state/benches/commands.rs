//! Instruction counts for applying each command, and for encoding and decoding entries and records.
//!
//! `./tests/run --full` runs these benchmarks and compares the counts with `tests/budgets.txt`. Each case is prepared
//! on a state of realistic size (`tests/kit/large.rs`). Only the function bodies are counted, and they use no clock or
//! randomness.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]
// The benchmark macros generate public items, and code that opens files when `perf` does the counting.
#![allow(missing_docs, unreachable_pub, clippy::disallowed_types)]

#[path = "../tests/kit/cases.rs"]
mod cases;
#[path = "../tests/kit/mod.rs"]
mod kit;
#[path = "../tests/kit/script/mod.rs"]
mod script;

use std::hint::black_box;
use std::path::PathBuf;

use cases::Case;
use gungraun::{Callgrind, LibraryBenchmarkConfig, library_benchmark, library_benchmark_group, main};
use kit::large;
use palyra_state::{Applied, Envelope, Id, decode, nodes, tables};
use prost::Message as _;

/// The file that caches the state while the benchmarks run.
fn file() -> PathBuf {
    PathBuf::from(concat!(env!("CARGO_TARGET_TMPDIR"), "/counted-state"))
}

/// Prepares a case and leaks it, so that freeing the state is not counted.
fn prepared(name: &str) -> &'static Case {
    let case = Box::leak(Box::new(cases::case(large::kept(&file()), name)));
    large::settle();
    case
}

// `UPDATE_EXPECT=1` regenerates this list from the table of commands; see `tests/counted.rs`.
#[library_benchmark(setup = prepared)]
#[bench::cluster_genesis("cluster.genesis")]
#[bench::cluster_mint_join_token("cluster.mint_join_token")]
#[bench::cluster_allocate_replica("cluster.allocate_replica")]
#[bench::cluster_admit_replica("cluster.admit_replica")]
#[bench::cluster_set_replica_status("cluster.set_replica_status")]
#[bench::cluster_update_replica_addresses("cluster.update_replica_addresses")]
#[bench::cluster_remove_replica("cluster.remove_replica")]
#[bench::cluster_raise_feature_level("cluster.raise_feature_level")]
#[bench::cluster_revoke_join_token("cluster.revoke_join_token")]
#[bench::cluster_announce_certificate("cluster.announce_certificate")]
#[bench::cluster_reset_time("cluster.reset_time")]
#[bench::cluster_set_replica("cluster.set_replica")]
#[bench::cluster_replace_voter("cluster.replace_voter")]
#[bench::cluster_begin_drill("cluster.begin_drill")]
#[bench::cluster_record_drill("cluster.record_drill")]
#[bench::access_add_operator("access.add_operator")]
#[bench::access_remove_operator("access.remove_operator")]
#[bench::access_set_role("access.set_role")]
#[bench::access_recover_admin("access.recover_admin")]
#[bench::access_create_token("access.create_token")]
#[bench::access_revoke_token("access.revoke_token")]
#[bench::access_open_session("access.open_session")]
#[bench::access_company_sign_in("access.company_sign_in")]
#[bench::access_restore_operator("access.restore_operator")]
#[bench::access_forget_operator("access.forget_operator")]
#[bench::access_set_limit("access.set_limit")]
#[bench::access_add_service("access.add_service")]
#[bench::access_transfer("access.transfer")]
#[bench::access_expire_operator("access.expire_operator")]
#[bench::access_record_use("access.record_use")]
#[bench::access_pipeline_sign_in("access.pipeline_sign_in")]
#[bench::identity_revoke_device("identity.revoke_device")]
#[bench::identity_renew_certificate("identity.renew_certificate")]
#[bench::identity_revoke_operator_certificate("identity.revoke_operator_certificate")]
#[bench::identity_renew_operator_certificate("identity.renew_operator_certificate")]
#[bench::identity_remove_device("identity.remove_device")]
#[bench::identity_purge_device("identity.purge_device")]
#[bench::identity_confirm_certificate("identity.confirm_certificate")]
#[bench::identity_rotate_device("identity.rotate_device")]
#[bench::identity_recover_device("identity.recover_device")]
#[bench::identity_clear_clone("identity.clear_clone")]
#[bench::identity_rename_device("identity.rename_device")]
#[bench::identity_replace_device("identity.replace_device")]
#[bench::identity_set_policy("identity.set_policy")]
#[bench::pairing_mint_code("pairing.mint_code")]
#[bench::pairing_revoke_code("pairing.revoke_code")]
#[bench::pairing_begin_attempt("pairing.begin_attempt")]
#[bench::pairing_fail_attempt("pairing.fail_attempt")]
#[bench::pairing_prove("pairing.prove")]
#[bench::pairing_approve("pairing.approve")]
#[bench::pairing_reject("pairing.reject")]
#[bench::pairing_mark_completed("pairing.mark_completed")]
#[bench::pairing_expire("pairing.expire")]
#[bench::pairing_create_key("pairing.create_key")]
#[bench::pairing_extend_key("pairing.extend_key")]
#[bench::pairing_revoke_key("pairing.revoke_key")]
#[bench::pairing_enrol("pairing.enrol")]
#[bench::pairing_sweep_keys("pairing.sweep_keys")]
#[bench::nodes_register("nodes.register")]
#[bench::nodes_attach("nodes.attach")]
#[bench::nodes_detach("nodes.detach")]
#[bench::nodes_detach_replica("nodes.detach_replica")]
#[bench::nodes_detach_many("nodes.detach_many")]
#[bench::nodes_lapse("nodes.lapse")]
#[bench::nodes_cordon("nodes.cordon")]
#[bench::nodes_uncordon("nodes.uncordon")]
#[bench::nodes_label("nodes.label")]
#[bench::nodes_report_facts("nodes.report_facts")]
#[bench::nodes_report_schemas("nodes.report_schemas")]
#[bench::nodes_report_inventory("nodes.report_inventory")]
#[bench::dispatch_submit("dispatch.submit")]
#[bench::dispatch_complete("dispatch.complete")]
#[bench::dispatch_await_mediation("dispatch.await_mediation")]
#[bench::dispatch_resume_from_mediation("dispatch.resume_from_mediation")]
#[bench::dispatch_cancel("dispatch.cancel")]
#[bench::dispatch_expire("dispatch.expire")]
#[bench::dispatch_wake("dispatch.wake")]
#[bench::ca_begin_root("ca.begin_root")]
#[bench::ca_advance_root("ca.advance_root")]
#[bench::ca_revert_root("ca.revert_root")]
#[bench::ca_certify_authority("ca.certify_authority")]
#[bench::ca_rotate_authority("ca.rotate_authority")]
#[bench::ca_ask_rotation("ca.ask_rotation")]
#[bench::ca_retire_authority("ca.retire_authority")]
#[bench::ca_acknowledge("ca.acknowledge")]
#[bench::ca_replica_ready("ca.replica_ready")]
#[bench::ca_publish_crl("ca.publish_crl")]
#[bench::ca_extend_root("ca.extend_root")]
#[bench::approvals_create_grant("approvals.create_grant")]
#[bench::approvals_revoke_grant("approvals.revoke_grant")]
#[bench::approvals_decide("approvals.decide")]
#[bench::approvals_expire("approvals.expire")]
#[bench::approvals_set_policy("approvals.set_policy")]
#[bench::approvals_withdraw("approvals.withdraw")]
#[bench::fleet_set_policy("fleet.set_policy")]
#[bench::fleet_open_challenge("fleet.open_challenge")]
#[bench::fleet_attest("fleet.attest")]
#[bench::fleet_quarantine("fleet.quarantine")]
#[bench::fleet_reverify("fleet.reverify")]
#[bench::fleet_release("fleet.release")]
#[bench::fleet_drain("fleet.drain")]
#[bench::fleet_cleanup("fleet.cleanup")]
#[bench::fleet_violate("fleet.violate")]
#[bench::fleet_lapse("fleet.lapse")]
#[bench::fleet_recheck("fleet.recheck")]
#[bench::fleet_reap("fleet.reap")]
#[bench::leases_start_run("leases.start_run")]
#[bench::leases_put_artifact("leases.put_artifact")]
#[bench::leases_cancel_run("leases.cancel_run")]
#[bench::leases_accept("leases.accept")]
#[bench::leases_renew("leases.renew")]
#[bench::leases_finish("leases.finish")]
#[bench::leases_cleaned("leases.cleaned")]
#[bench::leases_revoke_lease("leases.revoke_lease")]
#[bench::leases_expire("leases.expire")]
#[bench::leases_reconcile("leases.reconcile")]
#[bench::policy_set("policy.set")]
#[bench::policy_remove("policy.remove")]
#[bench::policy_permit("policy.permit")]
#[bench::vault_set_secret("vault.set_secret")]
#[bench::vault_use_version("vault.use_version")]
#[bench::vault_destroy_version("vault.destroy_version")]
#[bench::vault_remove_secret("vault.remove_secret")]
#[bench::vault_begin_rekey("vault.begin_rekey")]
#[bench::vault_acknowledge("vault.acknowledge")]
#[bench::vault_advance_rekey("vault.advance_rekey")]
#[bench::vault_abort_rekey("vault.abort_rekey")]
#[bench::vault_reseal("vault.reseal")]
#[bench::vault_export_kek("vault.export_kek")]
#[bench::egress_set_policy("egress.set_policy")]
#[bench::egress_trust_proxy("egress.trust_proxy")]
#[bench::egress_remove_proxy("egress.remove_proxy")]
#[bench::egress_attest_proxy("egress.attest_proxy")]
#[bench::egress_refuse("egress.refuse")]
#[bench::egress_use_secret("egress.use_secret")]
#[bench::backup_set_schedule("backup.set_schedule")]
#[bench::backup_export("backup.export")]
#[bench::backup_record("backup.record")]
#[bench::backup_readmit("backup.readmit")]
#[bench::backup_open("backup.open")]
#[bench::schedules_set("schedules.set")]
#[bench::schedules_pause("schedules.pause")]
#[bench::schedules_resume("schedules.resume")]
#[bench::schedules_trigger("schedules.trigger")]
#[bench::schedules_backfill("schedules.backfill")]
#[bench::schedules_remove("schedules.remove")]
#[bench::schedules_fire("schedules.fire")]
#[bench::models_set_provider("models.set_provider")]
#[bench::models_set_project("models.set_project")]
#[bench::models_set_budget("models.set_budget")]
#[bench::models_remove("models.remove")]
#[bench::models_reserve("models.reserve")]
#[bench::models_extend("models.extend")]
#[bench::models_settle("models.settle")]
#[bench::models_expire("models.expire")]
#[bench::tasks_start("tasks.start")]
#[bench::tasks_cancel("tasks.cancel")]
#[bench::tasks_claim("tasks.claim")]
#[bench::tasks_append("tasks.append")]
#[bench::journal_set_retention("journal.set_retention")]
#[bench::journal_trim("journal.trim")]
#[bench::journal_record_denials("journal.record_denials")]
#[bench::journal_open_stream("journal.open_stream")]
#[bench::journal_close_stream("journal.close_stream")]
#[bench::rollouts_start("rollouts.start")]
#[bench::rollouts_enlist("rollouts.enlist")]
#[bench::rollouts_release("rollouts.release")]
#[bench::rollouts_report("rollouts.report")]
#[bench::rollouts_advance("rollouts.advance")]
#[bench::rollouts_prune("rollouts.prune")]
#[bench::rollouts_pause("rollouts.pause")]
#[bench::rollouts_resume("rollouts.resume")]
#[bench::rollouts_cancel("rollouts.cancel")]
#[bench::rollouts_retry("rollouts.retry")]
#[bench::rollouts_repair("rollouts.repair")]
#[bench::memory_remember("memory.remember")]
#[bench::memory_forget("memory.forget")]
#[bench::memory_set_model("memory.set_model")]
#[bench::memory_store_vectors("memory.store_vectors")]
#[bench::memory_sweep("memory.sweep")]
#[bench::blobs_commit("blobs.commit")]
#[bench::blobs_remove("blobs.remove")]
#[bench::blobs_set_quota("blobs.set_quota")]
#[bench::blobs_sweep("blobs.sweep")]
#[bench::blobs_record_download("blobs.record_download")]
#[bench::bundles_push("bundles.push")]
#[bench::bundles_remove("bundles.remove")]
#[bench::notify_set("notify.set")]
#[bench::notify_remove("notify.remove")]
#[bench::notify_set_paused("notify.set_paused")]
#[bench::notify_rotate_secret("notify.rotate_secret")]
#[bench::notify_enqueue("notify.enqueue")]
#[bench::notify_acknowledge("notify.acknowledge")]
#[bench::notify_report_failure("notify.report_failure")]
#[bench::config_apply("config.apply")]
#[bench::history_record("history.record")]
#[bench::health_silence("health.silence")]
#[bench::health_unsilence("health.unsilence")]
#[bench::ports_request_access("ports.request_access")]
#[bench::ports_cut("ports.cut")]
#[bench::ports_abandon("ports.abandon")]
#[bench::deployments_set("deployments.set")]
#[bench::deployments_pause("deployments.pause")]
#[bench::deployments_resume("deployments.resume")]
#[bench::deployments_retry("deployments.retry")]
#[bench::deployments_remove("deployments.remove")]
#[bench::teams_assign("teams.assign")]
#[bench::teams_restrict("teams.restrict")]
#[bench::data_set_schedule("data.set_schedule")]
#[bench::data_request_restore("data.request_restore")]
#[bench::data_confirm_restore("data.confirm_restore")]
#[bench::data_remove_copies("data.remove_copies")]
fn apply(case: &'static Case) -> Applied {
    let applied = black_box(case).apply();
    assert!(applied.reply.is_ok());
    applied
}

#[library_benchmark(setup = prepared)]
#[bench::dispatch_submit("dispatch.submit")]
#[bench::nodes_register("nodes.register")]
#[bench::leases_renew("leases.renew")]
#[bench::fleet_attest("fleet.attest")]
fn encode_entry(case: &'static Case) -> Vec<u8> {
    black_box(&case.envelope).encode()
}

#[library_benchmark(setup = prepared)]
#[bench::dispatch_submit("dispatch.submit")]
#[bench::nodes_register("nodes.register")]
#[bench::leases_renew("leases.renew")]
#[bench::fleet_attest("fleet.attest")]
fn decode_entry(case: &'static Case) -> Envelope {
    decode(black_box(&case.bytes)).unwrap()
}

fn record() -> nodes::Node {
    let mut world = large::kept(&file());
    let id: Id = world.id(&large::node(3));
    nodes::node(&world.state, id).unwrap()
}

fn record_bytes() -> &'static [u8] {
    Box::leak(record().encode_to_vec().into_boxed_slice())
}

#[library_benchmark]
#[bench::node(record())]
fn encode_record(record: nodes::Node) -> (Vec<u8>, nodes::Node) {
    (black_box(&record).encode_to_vec(), record)
}

#[library_benchmark]
#[bench::node(record_bytes())]
fn decode_record(bytes: &'static [u8]) -> nodes::Node {
    tables::NODES.decode(black_box(bytes))
}

library_benchmark_group!(
    name = entries,
    setup = large::keep(&large::large(), &file()),
    benchmarks = [apply, encode_entry, decode_entry, encode_record, decode_record]
);

main!(
    config = LibraryBenchmarkConfig::default().tool(Callgrind::with_args(["--cache-sim=no"])),
    library_benchmark_groups = entries
);
