//! Tests of settings that change while the cluster is running.

use super::*;

fn cluster(names: &[&str]) -> State {
    let mut state = new_cluster(names);
    reconcile_all(&mut state);
    state
}

fn change(setting: Setting, from: Option<u64>, to: u64) -> Command {
    Command::ChangeSetting { setting, from, to }
}

#[test]
fn a_setting_changes_only_from_the_expected_value() {
    let mut state = cluster(&["a", "b", "c"]);
    let setting = Setting::ReplaceAfter;
    assert_eq!(state.setting(setting), None);
    assert_rejected(&mut state, change(setting, Some(1), 2), "at the same time");
    apply(&mut state, change(setting, None, 600)).unwrap();
    // Another leader may have different values in its configuration file.
    assert_rejected(&mut state, change(setting, None, 900), "at the same time");
    let entry = AuditEntry::new(1, Actor::named("alice"), "cluster set replace_after=off");
    let audited =
        |to| Command::Audited { entry: entry.clone(), command: Box::new(change(setting, Some(600), to)) };
    apply(&mut state, audited(600)).unwrap();
    assert!(state.audit_log.is_empty(), "nothing has changed");
    apply(&mut state, audited(0)).unwrap();
    assert_eq!((state.setting(setting), state.audit_log.len()), (Some(0), 1));
    assert_eq!(decode_state(encode_state(&state, 9)).unwrap(), (state.clone(), 9));
    for command in [change(setting, None, 0), change(Setting::Replicas, Some(3), 5)] {
        assert_eq!(decode_command(&encode_command(&command)).unwrap(), command);
        assert_eq!(check_bounds(&command), Ok(()));
    }
    assert!(
        check_bounds(&change(Setting::Replicas, Some(3), 0))
            .unwrap_err()
            .ends_with("use a value from 1 to 7")
    );
}

#[test]
fn the_number_of_replicas_can_change() {
    let mut state = cluster(&["a", "b", "c", "d", "e", "f"]);
    let sizes = |state: &State| {
        let size = |partition: &Partition| {
            let Desired { voters, learners, .. } = partition.desired();
            (voters.len(), learners.len())
        };
        state.partitions.values().map(size).collect::<BTreeSet<_>>()
    };
    assert_rejected(&mut state, change(Setting::Replicas, Some(3), 8), "between 1 and 7");
    for (from, to, voters, learners) in [(3, 5, 5, 0), (5, 3, 3, 0), (3, 4, 3, 1), (4, 1, 1, 0)] {
        let before = state.placement();
        apply(&mut state, change(Setting::Replicas, Some(from), to)).unwrap();
        assert_eq!(sizes(&state), [(voters, learners)].into());
        check(&state.placement(), &state.routing().unwrap(), &state.candidates(), to as u32).unwrap();
        if to > from {
            let stays = |(id, nodes): (&PartitionId, &Vec<NodeId>)| {
                nodes.iter().filter(|node| before[id].contains(node)).count() == from as usize
            };
            assert!(state.placement().iter().all(stays), "a replica has moved");
        }
        reconcile_all(&mut state);
    }
}
