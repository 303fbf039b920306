//! Chooses the replicas that a recovered cluster continues with. This module has no side effects.

use std::collections::{BTreeMap, BTreeSet};

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{Choice, Cluster, Plan, Replica, Report, VERSION};

/// Creates a recovery plan from the reports on all surviving nodes. `lost` contains the names of all other members.
///
/// `is_rolled_back` says that the nodes have older copies of their data. Even a majority of those needs a recovery, or it
/// would use ETags and fencing tokens again.
///
/// # Errors
/// Returns an error if the reports don't match each other or are incomplete, or if no recovery is necessary.
pub fn plan(mut reports: Vec<Report>, lost: &[String], is_rolled_back: bool) -> Result<Plan, String> {
    reports.sort_by_key(|report| report.number);
    check(&reports)?;
    let Some((meta, meta_replica)) = choose(&reports, 0, &[]) else {
        return Err(
            "no report has a usable replica of the metadata group: inspect every node that still has its disk"
                .into(),
        );
    };
    let cluster = reports.iter().find(|report| report.number == meta.number);
    let Some(cluster) = cluster.and_then(|report| report.cluster.clone()) else {
        return Err(format!("{} can't read its replica of the metadata group", meta.node));
    };
    let Cluster { members, partitions, last_hashes, .. } = cluster;
    if members.is_empty() {
        return Err(
            "these nodes had not created their cluster yet: inspect every node that still has its disk, or start \
             all nodes with a new data_dir"
                .into(),
        );
    }
    if let Some(former) = reports.iter().find(|report| members.get(&report.number) != Some(&report.node)) {
        return Err(format!("{} is no longer a member: omit its report", former.node));
    }
    let has_report = |number: &u32| reports.iter().any(|report| report.number == *number);
    let missing: BTreeSet<&String> =
        members.iter().filter(|(number, _)| !has_report(number)).map(|(_, name)| name).collect();
    if !missing.iter().copied().eq(lost.iter().collect::<BTreeSet<_>>()) {
        let missing: Vec<&str> = missing.into_iter().map(String::as_str).collect();
        return Err(match &missing[..] {
            [] => "there is a report of every member: omit --lost".into(),
            missing => format!(
                "there is no report of {0}. If one of these nodes still has its disk, inspect it, too: \
                 otherwise its data is lost. If all these disks are lost, confirm this with --lost {0}",
                missing.join(",")
            ),
        });
    }
    let has_majority = |best: &Replica| survivors_are(&reports, best, |left, all| left * 2 > all);
    let mut can_serve = has_majority(meta_replica);
    let mut chosen = BTreeMap::from([(0, meta)]);
    let (mut lost_partitions, mut torn_partitions) = (Vec::new(), Vec::new());
    for (partition, named) in partitions {
        match choose(&reports, partition + 1, &named) {
            Some((choice, replica)) => {
                torn_partitions
                    .extend((replica.last_hash.as_ref() != last_hashes.get(&partition)).then_some(partition));
                can_serve &= has_majority(replica);
                chosen.insert(partition + 1, choice);
            }
            None => lost_partitions.push(partition),
        }
    }
    if is_rolled_back {
        chosen.values_mut().for_each(|choice| choice.may_lack_writes = true);
    } else if lost_partitions.is_empty() && can_serve {
        return Err(
            "these nodes have a majority of every group, so no recovery is necessary: start them; if they \
                    have older copies of their data, add --rolled-back"
                .into(),
        );
    }
    let replicas = reports.iter().flat_map(|report| &report.replicas);
    Ok(Plan {
        version: VERSION,
        old_cluster_id: reports[0].cluster_id.clone(),
        new_cluster_id: cluster_id(&reports),
        term: replicas.map(|replica| replica.term.max(replica.last_term)).max().unwrap_or(0) + 1,
        chosen,
        lost_partitions,
        torn_partitions,
        lost_members: missing.into_iter().cloned().collect(),
        reports,
    })
}

fn check(reports: &[Report]) -> Result<(), String> {
    let Some(first) = reports.first() else { return Err("there is no report".into()) };
    for report in reports {
        if report.version != VERSION {
            return Err(format!(
                "the report of {} has version {}, this program writes version {VERSION}: inspect all nodes \
                 with the same program",
                report.node, report.version
            ));
        }
        if report.cluster_id != first.cluster_id {
            return Err(format!(
                "{} belongs to cluster {}, but {} belongs to cluster {}: a plan is for one cluster",
                first.node, first.cluster_id, report.node, report.cluster_id
            ));
        }
    }
    match reports.windows(2).find(|pair| pair[0].number == pair[1].number) {
        Some(pair) => Err(format!("there are two reports of {}: keep the newer one", pair[0].node)),
        None => Ok(()),
    }
}

/// Returns the most advanced replica of a group. This may be one that the metadata group no longer lists in `named`:
/// such a replica may have acknowledged entries that the other survivors lack. If the logs are equal, a listed replica
/// is preferred.
fn choose<'r>(reports: &'r [Report], group: u32, named: &[u64]) -> Option<(Choice, &'r Replica)> {
    let rank = |(report, replica): &(&Report, &Replica)| {
        let is_named = group == 0 || named.contains(&replica.replica);
        (replica.last_term, replica.last_entry, is_named, std::cmp::Reverse(report.number))
    };
    let (report, best) = usable(reports, group).max_by_key(rank)?;
    let choice = Choice {
        node: report.node.clone(),
        number: report.number,
        replica: best.replica,
        last_entry: best.last_entry,
        // Half of the voters, such as one of two, overlap with every majority that has acknowledged a write.
        may_lack_writes: !survivors_are(reports, best, |left, all| left * 2 >= all),
    };
    Some((choice, best))
}

fn usable(reports: &[Report], group: u32) -> impl Iterator<Item = (&Report, &Replica)> {
    (reports.iter())
        .flat_map(|report| report.replicas.iter().map(move |replica| (report, replica)))
        .filter(move |(_, replica)| replica.group == group && replica.problem.is_none())
}

/// Returns whether enough replicas are left of each set of voters that `best` knows. `enough` gets the number of these
/// replicas, and the size of the set.
fn survivors_are(reports: &[Report], best: &Replica, enough: fn(usize, usize) -> bool) -> bool {
    let is_left =
        |voter: &&u64| usable(reports, best.group).any(|(_, one)| one.replica == **voter && !one.is_doubtful);
    !best.voters.is_empty()
        && best.voters.iter().all(|voters| enough(voters.iter().filter(is_left).count(), voters.len()))
}

/// Derives a 128-bit cluster id from the reports, and returns it in hexadecimal.
fn cluster_id(reports: &[Report]) -> String {
    let text = format!("{reports:?}");
    let half = |seed| xxh3_64_with_seed(text.as_bytes(), seed);
    format!("{:016x}{:016x}", half(0), half(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replica(group: u32, node: u32, last: (u64, u64)) -> Replica {
        Replica {
            group,
            replica: u64::from(node),
            last_entry: last.1,
            last_term: last.0,
            term: last.0,
            voters: vec![vec![1, 2, 3]],
            problem: None,
            is_doubtful: false,
            last_hash: None,
        }
    }

    /// Returns the report on one of three nodes, in a cluster with two partitions.
    fn report(number: u32, replicas: Vec<Replica>) -> Report {
        let members = (1..=3).map(|number| (number, format!("node{number}"))).collect();
        let partitions = (0..2).map(|partition| (partition, vec![1, 2, 3])).collect();
        Report {
            version: VERSION,
            id: "1".into(),
            cluster_id: "old".into(),
            node: format!("node{number}"),
            number,
            disk_id: format!("disk{number}"),
            replicas,
            cluster: Some(Cluster {
                members,
                addresses: Vec::new(),
                last_hashes: BTreeMap::new(),
                partitions,
            }),
        }
    }

    fn survivor(number: u32, last: [(u64, u64); 3]) -> Report {
        report(number, (0..).zip(last).map(|(group, last)| replica(group, number, last)).collect())
    }

    /// Creates a plan in which all members without a report are lost.
    fn planned(reports: Vec<Report>) -> Result<Plan, String> {
        let missing = (1..=3).filter(|number| !reports.iter().any(|report| report.number == *number));
        let missing: Vec<String> = missing.map(|number| format!("node{number}")).collect();
        plan(reports, &missing, false)
    }

    #[test]
    fn the_only_survivor_is_chosen_and_may_lack_writes() {
        let plan = planned(vec![survivor(2, [(1, 10), (4, 20), (2, 30)])]).unwrap();
        assert_eq!((plan.term, plan.old_cluster_id.as_str()), (5, "old"));
        assert_eq!(plan.lost_members, ["node1", "node3"]);
        assert_eq!(plan.new_cluster_id.len(), 32);
        let ends: Vec<u64> = plan.chosen.values().map(|choice| choice.last_entry).collect();
        assert_eq!(ends, [10, 20, 30]);
        assert!(plan.chosen.values().all(|choice| choice.may_lack_writes && choice.number == 2));
    }

    #[test]
    fn one_of_two_voters_has_all_writes_unless_it_was_losing_its_vote() {
        for (voters, may_lack_writes) in [(vec![vec![1, 2]], false), (vec![vec![1, 2], vec![2]], true)] {
            let mut one = survivor(1, [(1, 10); 3]);
            one.replicas.iter_mut().for_each(|replica| replica.voters.clone_from(&voters));
            let plan = planned(vec![one]).unwrap();
            assert!(plan.chosen.values().all(|choice| choice.may_lack_writes == may_lack_writes));
        }
    }

    #[test]
    fn a_cluster_that_was_never_created_has_no_plan() {
        let mut one = survivor(1, [(1, 1); 3]);
        one.cluster.as_mut().unwrap().members.clear();
        assert!(planned(vec![one]).unwrap_err().contains("had not created their cluster"));
    }

    #[test]
    fn a_majority_is_recovered_only_after_a_rollback() {
        let all = || (1..=3).map(|number| survivor(number, [(1, 10); 3])).collect();
        assert!(plan(all(), &[], false).unwrap_err().contains("--rolled-back"));
        let plan = plan(all(), &[], true).unwrap();
        assert!(plan.chosen.values().all(|choice| choice.may_lack_writes));
    }

    #[test]
    fn a_doubtful_replica_counts_for_no_majority() {
        let mut two = survivor(2, [(1, 12); 3]);
        two.replicas.iter_mut().for_each(|replica| replica.is_doubtful = true);
        let plan = planned(vec![survivor(1, [(1, 10); 3]), two]).unwrap();
        assert!(plan.chosen.values().all(|choice| choice.may_lack_writes && choice.number == 2));
    }

    #[test]
    fn the_most_advanced_usable_replica_is_chosen() {
        let mut three = survivor(3, [(1, 10), (2, 5), (1, 2)]);
        three.replicas[2].replica = 77; // replaced long ago
        let mut one = survivor(1, [(1, 12), (1, 900), (1, 3)]);
        let numbers = |reports: Vec<Report>| {
            let chosen = planned(reports).unwrap().chosen;
            chosen.values().map(|choice| choice.number).collect::<Vec<u32>>()
        };
        assert_eq!(
            numbers(vec![three.clone(), one.clone()]),
            [1, 3, 1],
            "the term takes precedence over the length"
        );
        one.replicas[0].problem = Some("a checksum does not match".into());
        assert_eq!(numbers(vec![one, three]), [3, 3, 1]);
    }

    /// A group changes from 1, 2 and 3 to 1, 3 and 4 while node 1 is down. Node 2 stops before it destroys its replica.
    #[test]
    fn a_removed_replica_is_chosen_if_it_has_the_longest_log() {
        let chosen = |last_of_one: (u64, u64)| {
            let mut reports = [survivor(1, [(1, 10), last_of_one, (1, 10)]), survivor(2, [(1, 10); 3])];
            reports[1].replicas[1].voters = vec![vec![1, 2, 3], vec![1, 3, 4]];
            let (choice, _) = choose(&reports, 1, &[1, 3, 4]).unwrap();
            (choice.number, choice.may_lack_writes)
        };
        assert_eq!(chosen((1, 5)), (2, true));
        assert_eq!(chosen((1, 10)).0, 1);
    }

    #[test]
    fn a_partition_without_a_usable_replica_is_lost() {
        let mut one = survivor(1, [(1, 10), (1, 10), (1, 10)]);
        one.replicas.pop();
        one.replicas[1].problem = Some("damaged".into());
        assert_eq!(planned(vec![one]).unwrap().lost_partitions, [0, 1]);
    }

    #[test]
    fn unnecessary_and_inconsistent_recoveries_are_rejected() {
        let all = [(1, 10); 3];
        let why = |reports| planned(reports).unwrap_err();
        assert!(why(vec![]).contains("no report"));
        assert!(why(vec![survivor(1, all), survivor(2, all)]).contains("no recovery is necessary"));
        assert!(why(vec![survivor(1, all), survivor(1, all)]).contains("two reports of node1"));
        let other = Report { cluster_id: "other".into(), ..survivor(2, all) };
        assert!(why(vec![survivor(1, all), other]).contains("for one cluster"));
        assert!(why(vec![report(1, vec![])]).contains("no report has a usable replica"));
        let former = survivor(4, all);
        assert!(why(vec![survivor(1, all), former]).contains("node4 is no longer a member"));
    }

    #[test]
    fn members_without_a_report_must_be_confirmed_as_lost() {
        let one = || vec![survivor(1, [(1, 1); 3])];
        for lost in [&["node2"][..], &[], &["node2", "node4"]] {
            let lost: Vec<String> = lost.iter().map(|name| name.to_string()).collect();
            let error = plan(one(), &lost, false).unwrap_err();
            assert!(error.contains("--lost node2,node3"), "{error}");
        }
    }

    #[test]
    fn the_reports_on_a_copy_give_another_cluster_id() {
        let one = survivor(1, [(1, 1); 3]);
        assert_ne!(cluster_id(&[Report { id: "copy".into(), ..one.clone() }]), cluster_id(&[one]));
    }

    #[test]
    fn the_same_reports_give_the_same_plan() {
        let mut three = survivor(3, [(1, 2); 3]);
        three.replicas.pop();
        let one = survivor(1, [(1, 1); 3]);
        let plan = planned(vec![one.clone(), three.clone()]);
        assert!(plan.is_ok() && plan == planned(vec![three, one]), "{plan:?}");
    }
}
