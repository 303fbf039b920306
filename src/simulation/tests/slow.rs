//! Runs more seeds and all scenarios of the simulation, and checks that it detects injected bugs.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use super::{JOIN_AND_LEAVE, run_seeds};
use crate::runtime::InjectedBug;
use crate::simulation::{
    drain, expiry, healing, healing_limits, healing_rules, moves, repetition, run, settings, simulate,
};

/// An injected bug must be detected within this many seeds.
const DETECTION_SEEDS_MAX: u64 = 30;

#[test]
fn more_seeds_from_3() {
    run_seeds(JOIN_AND_LEAVE, 3, 2);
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

fn assert_detected(bug: InjectedBug) {
    assert_detected_by(bug, |seed| {
        run(seed, Some(bug), false);
    });
}

fn assert_detected_by(bug: InjectedBug, run: impl Fn(u64)) {
    for seed in 1..=DETECTION_SEEDS_MAX {
        if catch_unwind(AssertUnwindSafe(|| run(seed))).is_err() {
            println!("{bug:?} was detected by seed {seed}");
            return;
        }
    }
    panic!("{bug:?} was not detected by {DETECTION_SEEDS_MAX} seeds");
}

#[test]
fn detects_responses_before_fsync() {
    assert_detected(InjectedBug::AnswerBeforeFsync);
}

#[test]
fn detects_votes_that_are_not_durable() {
    assert_detected(InjectedBug::VoteNotDurable);
}

#[test]
fn detects_unconfirmed_reads() {
    assert_detected(InjectedBug::UnconfirmedRead);
}

#[test]
fn detects_expiry_by_a_wall_clock() {
    assert_detected(InjectedBug::WallClockExpiry);
}

#[test]
fn a_repeated_write_takes_effect_once_although_all_nodes_restart() {
    for seed in 1..=2 {
        simulate(seed, None, false, repetition::restart_all(seed));
    }
}

#[test]
fn detects_removal_by_each_replica() {
    assert_detected(InjectedBug::LocalRemoval);
}

#[test]
fn detects_forgotten_requests() {
    let bug = InjectedBug::ForgottenRequest;
    assert_detected_by(bug, |seed| simulate(seed, Some(bug), false, repetition::restart_all(seed)));
}

#[test]
fn detects_release_by_version() {
    assert_detected(InjectedBug::ReleaseByVersion);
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
fn detects_lost_voters_that_stay() {
    let bug = InjectedBug::LostVotersStay;
    assert_detected_by(bug, |seed| {
        simulate(seed, Some(bug), false, healing::lose_nodes(seed));
    });
}

#[test]
fn three_nodes_wait_for_one_that_is_away() {
    simulate(1, None, false, healing::miss_one_of_three());
}

#[test]
fn detects_absent_members_that_are_dropped() {
    let bug = InjectedBug::AbsentMembersDropped;
    assert_detected_by(bug, |seed| simulate(seed, Some(bug), false, healing::miss_one_of_three()));
}

#[test]
fn a_node_is_away_only_if_the_leader_and_a_majority_agree() {
    simulate(1, None, false, healing_limits::cut_links());
}

#[test]
#[should_panic = "although a majority can reach it"]
fn detects_absence_without_a_majority() {
    simulate(1, Some(InjectedBug::AwayWithoutMajority), false, healing_limits::cut_links());
}

#[test]
#[should_panic = "although the leader can reach it"]
fn detects_absence_without_the_leader() {
    simulate(1, Some(InjectedBug::AwayWithoutLeader), false, healing_limits::cut_links());
}

#[test]
fn healing_waits_for_a_zone() {
    simulate(1, None, false, healing_limits::lose_zone());
}

#[test]
#[should_panic = "although a whole zone is away"]
fn detects_healing_while_a_zone_is_away() {
    simulate(1, Some(InjectedBug::ZoneLimitIgnored), false, healing_limits::lose_zone());
}

#[test]
fn healing_waits_for_two_of_five_nodes_and_for_a_majority() {
    simulate(1, None, false, healing_limits::lose_majority());
}

#[test]
#[should_panic = "although two of five nodes are away"]
fn detects_healing_while_many_nodes_are_away() {
    simulate(1, Some(InjectedBug::NodeLimitIgnored), false, healing_limits::lose_majority());
}

#[test]
#[should_panic = "moves without a majority"]
fn detects_moves_without_a_majority() {
    simulate(1, Some(InjectedBug::MoveWithoutMajority), false, healing_limits::lose_majority());
}

#[test]
fn healing_waits_after_an_election_and_avoids_full_and_failed_targets() {
    simulate(1, None, false, healing_rules::lose_target());
}

#[test]
#[should_panic = "too soon after an election"]
fn detects_absence_counted_from_before_an_election() {
    simulate(1, Some(InjectedBug::ElectionIgnored), false, healing_rules::lose_target());
}

#[test]
#[should_panic = "below twice its disk reserve"]
fn detects_targets_with_too_little_disk_space() {
    simulate(1, Some(InjectedBug::SingleDiskReserve), false, healing_rules::lose_target());
}

#[test]
#[should_panic = "waits for a target that has failed"]
fn detects_failed_targets_that_are_kept() {
    simulate(1, Some(InjectedBug::FailedTargetKept), false, healing_rules::lose_target());
}

#[test]
fn two_replicas_move_at_a_time_and_the_fewest_copies_come_first() {
    simulate(1, None, false, healing_rules::share_one_target());
}

#[test]
#[should_panic = "more than two replicas at a time"]
fn detects_too_many_moves_per_node() {
    simulate(1, Some(InjectedBug::MoveLimitIgnored), false, healing_rules::share_one_target());
}

#[test]
#[should_panic = "before one with fewer copies"]
fn detects_moves_in_the_wrong_order() {
    simulate(1, Some(InjectedBug::CopyCountIgnored), false, healing_rules::share_one_target());
}

#[test]
fn drained_nodes_lead_nothing() {
    for seed in 1..=2 {
        simulate(seed, None, false, drain::maintain(seed));
    }
}

#[test]
fn detects_drained_nodes_that_lead() {
    let bug = InjectedBug::DrainIgnored;
    assert_detected_by(bug, |seed| simulate(seed, Some(bug), false, drain::maintain(seed)));
}

#[test]
#[should_panic = "a replica of the drained"]
fn detects_drained_nodes_that_are_replaced() {
    simulate(1, Some(InjectedBug::DrainedReplaced), false, drain::maintain(1));
}

#[test]
fn settings_change_while_faults_occur() {
    for seed in 1..=2 {
        simulate(seed, None, false, settings::change_settings(seed));
    }
}

#[test]
fn detects_settings_that_are_overwritten() {
    let bug = InjectedBug::SettingOverwritten;
    assert_detected_by(bug, |seed| simulate(seed, Some(bug), false, settings::change_settings(seed)));
}

#[test]
fn moves_can_be_paused_and_cancelled_while_faults_occur() {
    for seed in 1..=2 {
        simulate(seed, None, false, moves::control_moves(seed));
    }
}

#[test]
fn detects_moves_that_ignore_a_pause() {
    let bug = InjectedBug::PauseIgnored;
    assert_detected_by(bug, |seed| simulate(seed, Some(bug), false, moves::control_moves(seed)));
}

#[test]
fn a_cancel_restores_partitions_that_have_moved() {
    simulate(1, None, false, moves::cancel_after_first_move());
}

#[test]
#[should_panic = "the change is not undone"]
fn detects_cancels_that_rebalance() {
    simulate(1, Some(InjectedBug::CancelRebalances), false, moves::cancel_after_first_move());
}

#[test]
#[should_panic = "the change is not undone"]
fn detects_cancels_that_skip_moved_partitions() {
    simulate(1, Some(InjectedBug::CancelSkipsMoved), false, moves::cancel_after_first_move());
}

#[test]
fn detects_restored_leaders() {
    assert_detected(InjectedBug::LeaderRestore);
}
