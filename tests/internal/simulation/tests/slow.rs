//! Runs more seeds and all scenarios of the simulation, and checks that it detects injected bugs.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use super::{HEALING, JOIN_AND_LEAVE, TRANSACTIONS, WATCH, message_of, run_seeds, run_selected_seeds};
use crate::runtime::InjectedBug;
use crate::simulation::scenarios::{
    backup, deletions, drain, expiry, forgetting, healing, healing_limits, healing_rules, moves, repetition,
    routing, settings, snapshot_steps, snapshots, splits, transaction_steps, transactions, watch, zones,
};
use crate::simulation::{run, simulate};

/// An injected bug must be detected within this many seeds.
const DETECTION_SEEDS_MAX: u64 = 30;

/// The violations that follow if a replica forgets something.
const BROKEN_CONSENSUS: &[&str] =
    &["votes:", "log matching", "leader completeness", "safety:", "committed never lost", "linearizability"];

#[test]
fn calls_are_linearizable_while_leaders_are_isolated() {
    for seed in 1..=4 {
        simulate(seed, None, false, routing::isolate_leaders(seed));
    }
}

#[test]
fn seeds() {
    run_selected_seeds(JOIN_AND_LEAVE, 1);
}

#[test]
fn healing_seeds() {
    run_selected_seeds(HEALING, 2);
}

#[test]
fn watch_seeds() {
    run_selected_seeds(WATCH, 1);
}

#[test]
fn transaction_seeds() {
    run_selected_seeds(TRANSACTIONS, 1);
}

#[test]
fn forgetting_seeds() {
    let run = |seed, verbose| simulate(seed, None, verbose, forgetting::forget(seed));
    run_selected_seeds(super::Scenario { test: "slow::forgetting_seeds", run }, 12);
}

#[test]
fn a_majority_serves_after_kills_that_tear_writes() {
    for seed in 1..=super::number("RUSHKV_SIM_SEEDS").unwrap_or(3) {
        simulate(seed, None, false, forgetting::kill_during_writes(seed));
    }
}

#[test]
fn a_replica_is_kept_if_a_majority_forgets_its_write() {
    for seed in 1..=super::number("RUSHKV_SIM_SEEDS").unwrap_or(3) {
        simulate(seed, None, false, forgetting::roll_back_majority(seed));
    }
}

#[test]
fn more_seeds_from_2() {
    run_seeds(JOIN_AND_LEAVE, 2, 3);
}

#[test]
fn more_seeds_from_5() {
    run_seeds(JOIN_AND_LEAVE, 5, 4);
}

#[test]
fn more_seeds_from_9() {
    run_seeds(JOIN_AND_LEAVE, 9, 4);
}

#[test]
fn more_seeds_from_13() {
    run_seeds(JOIN_AND_LEAVE, 13, 4);
}

#[test]
fn runs_are_deterministic() {
    let (first, second) = (run(7, None, false), run(7, None, false));
    assert_eq!(first, second);
    assert_ne!(first.hash, run(8, None, false).hash);
}

fn assert_detected(bug: InjectedBug, violations: &[&str]) {
    assert_detected_by(bug, violations, |seed| {
        run(seed, Some(bug), false);
    });
}

/// The run has to fail with one of these violations. Otherwise, a broken simulation would seem to detect every bug.
fn assert_detected_by(bug: InjectedBug, violations: &[&str], run: impl Fn(u64)) {
    for seed in 1..=DETECTION_SEEDS_MAX {
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| run(seed))) {
            let text = message_of(&*panic);
            println!("{bug:?} was detected by seed {seed}: {text:.200}");
            assert!(
                violations.iter().any(|violation| text.contains(violation)),
                "expected one of {violations:?}"
            );
            return;
        }
    }
    panic!("{bug:?} was not detected by {DETECTION_SEEDS_MAX} seeds");
}

#[test]
fn detects_responses_before_fsync() {
    assert_detected(InjectedBug::AnswerBeforeFsync, BROKEN_CONSENSUS);
}

#[test]
fn detects_votes_that_are_not_durable() {
    assert_detected(InjectedBug::VoteNotDurable, &["votes:", "election safety"]);
}

#[test]
fn a_repeated_write_takes_effect_once_although_all_nodes_restart() {
    for seed in 1..=2 {
        simulate(seed, None, false, repetition::restart_all(seed));
    }
}

#[test]
fn detects_removal_by_each_replica() {
    assert_detected(InjectedBug::LocalRemoval, &["same state"]);
}

#[test]
fn detects_a_router_that_repeats_writes_with_unknown_outcomes() {
    let bug = InjectedBug::UnknownOutcomeRepeated;
    assert_detected_by(bug, &["linearizability"], |seed| {
        simulate(seed, Some(bug), false, routing::isolate_leaders(seed))
    });
}

#[test]
fn detects_release_by_version() {
    assert_detected(InjectedBug::ReleaseByVersion, &["the lock"]);
}

#[test]
fn many_expired_records_are_removed_within_seconds() {
    simulate(1, None, false, expiry::remove_many());
}

#[test]
fn records_expire_in_time() {
    let late = simulate(1, None, false, expiry::run());
    assert!(late.iter().all(|late| *late <= Duration::from_secs(1)), "{late:?}");
}

#[test]
fn records_do_not_expire_while_all_nodes_stall() {
    for seed in 1..=2 {
        let touched = simulate(seed, None, false, expiry::stall_all());
        assert!(touched.existed, "seed {seed}: {touched:?}");
    }
}

/// Apart from the election, a leader change may delay expiry by up to a second. This includes the time since the old
/// leader last logged the time, which can be 750 ms.
#[test]
fn a_new_leader_logs_the_time_immediately() {
    let delays = simulate(1, None, false, expiry::replace_leaders());
    assert!(delays.iter().all(|delay| *delay <= Duration::from_millis(250)), "{delays:?}");
}

#[test]
fn a_cluster_heals_itself_until_three_nodes_are_left() {
    for seed in 1..=2 {
        simulate(seed, None, false, healing::lose_nodes(seed));
    }
}

#[test]
fn three_nodes_wait_for_one_that_is_away() {
    simulate(1, None, false, healing::miss_one_of_three());
}

#[test]
fn a_node_is_away_only_if_the_leader_and_a_majority_agree() {
    simulate(1, None, false, healing_limits::cut_links());
}

#[test]
fn healing_waits_for_a_zone() {
    simulate(1, None, false, healing_limits::lose_zone());
}

#[test]
fn zone_seeds() {
    let run = |seed, verbose| simulate(seed, None, verbose, zones::lose_each(seed));
    run_selected_seeds(super::Scenario { test: "slow::zone_seeds", run }, 4);
}

#[test]
fn healing_waits_for_two_of_five_nodes_and_for_a_majority() {
    simulate(1, None, false, healing_limits::lose_majority());
}

#[test]
fn healing_waits_after_an_election_and_avoids_full_and_failed_targets() {
    simulate(1, None, false, healing_rules::lose_target());
}

#[test]
fn drained_nodes_lead_nothing() {
    for seed in 1..=2 {
        simulate(seed, None, false, drain::maintain(seed));
    }
}

#[test]
fn settings_change_while_faults_occur() {
    for seed in 1..=2 {
        simulate(seed, None, false, settings::change_settings(seed));
    }
}

#[test]
fn moves_can_be_paused_and_cancelled_while_faults_occur() {
    for seed in 1..=2 {
        simulate(seed, None, false, moves::control_moves(seed));
    }
}

#[test]
fn a_cancel_restores_partitions_that_have_moved() {
    simulate(1, None, false, moves::cancel_after_first_move());
}

#[test]
fn more_watch_seeds() {
    run_seeds(WATCH, 2, 3);
}

#[test]
fn watches_and_transactions_keep_their_promises() {
    simulate(1, None, false, watch::step_by_step(1));
    simulate(1, None, false, watch::with_weak_leaders(1));
}

/// The violations of a watcher that has missed something.
const LOST_EVENT: &[&str] = &["lost or doubled", "wrong or outdated state"];

fn assert_detected_in<F: Future + 'static>(scenario: fn(u64) -> F, bug: InjectedBug, violations: &[&str]) {
    assert_detected_by(bug, violations, |seed| drop(simulate(seed, Some(bug), false, scenario(seed))));
}

#[test]
fn detects_transactions_without_an_overlay() {
    assert_detected_in(watch::during_faults, InjectedBug::NoOverlay, &["transaction", "lost or doubled"]);
}

#[test]
fn detects_transactions_without_an_entry() {
    assert_detected_in(watch::step_by_step, InjectedBug::EmptyEntryLeftOut, &["delayed attempt"]);
}

#[test]
fn detects_transactions_at_the_applied_time() {
    assert_detected_in(watch::step_by_step, InjectedBug::EvaluatedAtAppliedTime, &["expired early"]);
}

#[test]
fn detects_a_feed_that_ignores_a_replay() {
    assert_detected_in(watch::step_by_step, InjectedBug::RingKeptAfterReplay, LOST_EVENT);
}

#[test]
fn detects_a_feed_that_ignores_a_snapshot() {
    assert_detected_in(watch::during_faults, InjectedBug::RingKeptAfterSnapshot, LOST_EVENT);
}

#[test]
fn detects_a_feed_with_a_wrong_floor() {
    assert_detected_in(watch::step_by_step, InjectedBug::FloorOffByOne, LOST_EVENT);
}

#[test]
fn detects_a_feed_that_skips_changes() {
    assert_detected_in(watch::during_faults, InjectedBug::ProgressPassesChange, LOST_EVENT);
}

#[test]
fn detects_a_feed_with_a_late_revision_for_a_page() {
    assert_detected_in(watch::with_weak_leaders, InjectedBug::LateViewRevision, LOST_EVENT);
}

#[test]
fn detects_a_feed_that_wakes_nobody() {
    assert_detected_in(watch::step_by_step, InjectedBug::LostWakeUp, &["the event is late"]);
}

#[test]
fn detects_a_feed_from_an_unconfirmed_leader() {
    assert_detected_in(watch::with_weak_leaders, InjectedBug::UnconfirmedProgress, &["outdated state"]);
}

#[test]
fn detects_a_feed_without_expiry() {
    assert_detected_in(watch::during_faults, InjectedBug::ExpiryNotRecorded, LOST_EVENT);
}

#[test]
fn detects_a_feed_that_is_synced_early() {
    assert_detected_in(watch::during_faults, InjectedBug::SyncedEarly, LOST_EVENT);
}

#[test]
fn detects_a_position_before_its_events() {
    assert_detected_in(watch::during_faults, InjectedBug::PositionBeforeEvents, LOST_EVENT);
}

#[test]
fn detects_the_writes_of_a_failed_transaction() {
    assert_detected_in(watch::step_by_step, InjectedBug::FailedWritesKept, &["has left a write"]);
}

#[test]
fn cuts_and_restores_are_exact_during_faults() {
    for seed in 1..=super::number("RUSHKV_SIM_SEEDS").unwrap_or(4) {
        simulate(seed, None, false, backup::cuts(seed));
        simulate(seed, None, false, backup::restore(seed));
    }
}

#[test]
fn detects_wrong_restores() {
    assert_detected_in(backup::restore, InjectedBug::ImportOrderNotChecked, &["an old import"]);
    assert_detected_in(backup::restore, InjectedBug::ClockRunsWhileClosed, &["expired early"]);
    assert_detected_in(backup::restore, InjectedBug::BaseNotRaised, &["gone back"]);
}

#[test]
fn deletions_keep_exactly_the_newer_keys() {
    for seed in 1..=super::number("RUSHKV_SIM_SEEDS").unwrap_or(2) {
        simulate(seed, None, false, deletions::during_splits_and_moves(seed));
        simulate(seed, None, false, deletions::during_a_backup(seed));
    }
}

#[test]
fn split_seeds() {
    let run = |seed, verbose| simulate(seed, None, verbose, splits::during_faults(seed));
    run_selected_seeds(super::Scenario { test: "slow::split_seeds", run }, 4);
}

#[test]
fn splits_survive_lost_changes() {
    for seed in 1..=super::number("RUSHKV_SIM_SEEDS").unwrap_or(4) {
        simulate(seed, None, false, splits::with_lost_changes(seed));
    }
}

#[test]
fn a_split_with_a_wrong_copy_removes_nothing_until_an_operator_finishes_it() {
    for seed in 1..=4 {
        simulate(seed, None, false, splits::with_wrong_copy(seed));
    }
}

#[test]
fn a_split_elects_a_leader_without_its_first_node() {
    for seed in 1..=4 {
        simulate(seed, None, false, splits::without_first_leader(seed));
    }
}

#[test]
fn retries_across_a_split_get_their_first_outcome() {
    for seed in 1..=2 {
        simulate(seed, None, false, splits::with_retries(seed));
    }
}

#[test]
fn detects_wrong_copies_in_splits() {
    use InjectedBug::{ChildOpensEarly, CleansUpEarly, PageDeletesNothing, ScanNotFiltered};
    for bug in [ChildOpensEarly, CleansUpEarly, ScanNotFiltered, PageDeletesNothing] {
        assert_detected_in(
            splits::with_lost_changes,
            bug,
            &["lost, doubled or stale", "moved records differ"],
        );
    }
}

#[test]
fn detects_splits_that_clients_notice() {
    use InjectedBug::{BaseNotRaised, ChildNotWatched, ImportsRecorded, TimeNotCarried};
    assert_detected_in(splits::with_lost_changes, TimeNotCarried, &["started again"]);
    for bug in [ImportsRecorded, ChildNotWatched, BaseNotRaised] {
        assert_detected_in(
            splits::during_faults,
            bug,
            &["watcher", "transaction", "linearizability", "expired", "fencing token"],
        );
    }
}

#[test]
fn more_transaction_seeds() {
    run_seeds(TRANSACTIONS, 2, 3);
}

#[test]
fn transactions_are_serializable_with_weak_leaders() {
    for seed in 1..=super::number("RUSHKV_SIM_SEEDS").unwrap_or(1) {
        simulate(seed, None, false, transactions::with_weak_leaders(seed));
    }
}

#[test]
fn transactions_are_serializable_in_convoys() {
    let first = super::number("RUSHKV_SIM_FROM").unwrap_or(1);
    for seed in first..first + super::number("RUSHKV_SIM_SEEDS").unwrap_or(2) {
        println!("seed {seed}");
        simulate(seed, None, false, transactions::in_convoys(seed));
    }
}

#[test]
fn transactions_release_their_locks_after_the_coordinator_has_failed() {
    for seed in 1..=8 {
        let blocked = simulate(seed, None, false, transactions::kill_coordinator());
        assert!(blocked < Duration::from_secs(3), "seed {seed}: {blocked:?}");
    }
}

#[test]
fn transactions_survive_rare_orders_of_their_steps() {
    simulate(1, None, false, transaction_steps::step_by_step());
}

#[test]
fn transactions_name_the_home_that_blocks_them() {
    for seed in 1..=3 {
        simulate(seed, None, false, transactions::lose_home());
    }
}

#[test]
fn transactions_that_are_blocked_interrupt_only_the_watchers_of_their_keys() {
    simulate(1, None, false, transactions::block_watcher());
}

#[test]
fn transactions_that_are_doomed_lock_no_healthy_key() {
    simulate(1, None, false, transactions::lose_participant());
}

#[test]
fn transactions_on_the_same_keys_all_get_their_turn() {
    simulate(1, None, false, transactions::contend(1));
}

#[test]
fn transactions_leave_room_for_cuts_on_slow_disks() {
    simulate(1, None, false, transactions::cut_on_slow_disks(1));
}

#[test]
fn detects_torn_transactions() {
    use InjectedBug::{DecisionDeletedEarly, GetIgnoresLocks};
    for bug in [GetIgnoresLocks, DecisionDeletedEarly] {
        assert_detected_in(
            transactions::with_weak_leaders,
            bug,
            &["strict serializability", "torn a transfer"],
        );
    }
}

#[test]
fn detects_transactions_that_outlive_their_term() {
    assert_detected_in(transactions::regain_leadership, InjectedBug::RunningSurvivesTerm, &["is torn"]);
}

#[test]
fn detects_aborts_after_an_unknown_commit() {
    assert_detected_in(transactions::commit_late, InjectedBug::AbortAfterUnknownDecide, &["is torn"]);
}

#[test]
fn transactions_stay_whole_after_an_unknown_commit() {
    simulate(1, None, false, transactions::commit_late(1));
}

#[test]
fn transactions_do_not_outlive_their_term() {
    for seed in 1..=2 {
        simulate(seed, None, false, transactions::regain_leadership(seed));
    }
}

#[test]
fn snapshots_and_shared_locks_survive_rare_orders_of_their_steps() {
    simulate(1, None, false, snapshot_steps::step_by_step());
}

#[test]
fn snapshots_are_exact_and_starve_nobody_under_constant_writes() {
    for seed in 1..=super::number("RUSHKV_SIM_SEEDS").unwrap_or(1) {
        simulate(seed, None, false, snapshots::under_constant_writes(seed));
    }
}

#[test]
fn snapshots_outlast_elections_but_not_restarts() {
    simulate(1, None, false, snapshots::endings(1));
}
