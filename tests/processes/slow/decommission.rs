//! Tests the removal of nodes. A removed node must report its removal, and serve nobody with its old data directory.

use std::time::{Duration, Instant};

use rushkv::error::{Happened, Reason, from_status};
use rushkv::proto::v1::cluster_client::ClusterClient;
use rushkv::proto::v1::maintenance_client::MaintenanceClient;
use rushkv::proto::v1::{
    ApplyPlanRequest, LeaveRequest, ListMovesRequest, MoveControl, NodeState, Plan, PlanChangeRequest,
    WatchTopologyRequest,
};
use rushkv::types::{NodeId, ReplicaId};
use rushkv_client::Client;
use rushkv_testkit::cluster::{Cluster, WAIT_MAX, info, put, put_until_known};
use rushkv_testkit::process;
use tonic::Code;
use tonic::transport::Channel;

/// Regression test: two nodes of a cluster once got the same port.
#[test]
fn free_ports_are_unique() {
    let ports: std::collections::BTreeSet<u16> = (0..200).map(|_| process::free_port()).collect();
    assert_eq!(ports.len(), 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_node_reports_its_removal() {
    let mut cluster = Cluster::start(3, "fjall").await;
    // The removed node keeps running, and has to find out that it was removed.
    let mut client = ClusterClient::new(cluster.nodes[0].channel());
    let left = cluster.nodes[2].channel();
    let mut watch =
        ClusterClient::new(left.clone()).watch_topology(WatchTopologyRequest {}).await.unwrap().into_inner();
    client.leave(LeaveRequest { node: "node3".into() }).await.unwrap();
    cluster.wait_for_members(0, &["node1", "node2"], |replicas| replicas == 8).await;
    let started = Instant::now();
    loop {
        let response = info(left.clone()).await.unwrap();
        if let [problem] = &response.problems[..]
            && problem.reason == "NODE_REMOVED"
        {
            assert!(problem.message.contains("rushkvctl node rejoin"), "{problem:?}");
            assert_eq!(response.partition_count, 0, "the node has no partitions any more");
            break;
        }
        assert!(
            started.elapsed() < WAIT_MAX,
            "the node does not learn that it was removed: {response:?}\n{}",
            cluster.logs()
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    // The node would still list itself as leaving, and accept revoked tokens. So it must refuse all calls, and a client
    // must ask another node.
    let mut maintenance = MaintenanceClient::new(left.clone());
    let end_of_watch = async {
        loop {
            match watch.message().await {
                Ok(topology) => assert!(topology.is_some(), "the watch ends without an error"),
                Err(status) => break status,
            }
        }
    };
    let refusals = [
        tokio::time::timeout(WAIT_MAX, end_of_watch).await.unwrap(),
        put(&left, "key", "value").await.unwrap_err(),
        maintenance.list_moves(ListMovesRequest {}).await.unwrap_err(),
        maintenance.plan_change(PlanChangeRequest { change: "rebalance".into() }).await.unwrap_err(),
    ];
    for refusal in refusals {
        assert_eq!(refusal.code(), Code::Unavailable, "{refusal}");
        assert!(refusal.message().contains("was removed from its cluster"), "{refusal}");
    }
    let endpoints = format!("{},{}", cluster.nodes[2].address(), cluster.nodes[0].address());
    let nodes = Client::connect(&endpoints).unwrap().with_timeout(WAIT_MAX).nodes().await.unwrap();
    assert_eq!(nodes.len(), 2, "{nodes:?}");
    assert_eq!(cluster.nodes[2].stop(), Some(0), "{}", cluster.nodes[2].log());

    // With an empty data directory, the node must be able to join again as a new member.
    std::fs::remove_dir_all(&cluster.nodes[2].data_dir).unwrap();
    cluster.nodes[2].start();
    cluster.wait_until_serving().await;
    cluster.wait_for_members(0, &["node1", "node2", "node3"], |replicas| replicas == 8).await;
}

/// A replica that has moved away hears from no leader until it is destroyed.
#[tokio::test(flavor = "multi_thread")]
async fn no_leader_is_missing_at_the_end_of_a_move() {
    let mut cluster = Cluster::start(4, "fjall").await;
    cluster.wait_until_serving().await;
    let mut client = ClusterClient::new(cluster.nodes[0].channel());
    client.leave(LeaveRequest { node: "node4".into() }).await.unwrap();
    let sample = async {
        loop {
            let problems = info(cluster.nodes[0].channel()).await.unwrap().problems;
            if let Some(found) = problems.into_iter().find(|one| one.reason == "PARTITION_WITHOUT_LEADER") {
                break found;
            }
        }
    };
    tokio::select! {
        () = cluster.wait_for_members(0, &["node1", "node2", "node3"], |replicas| replicas == 8) => {}
        problem = sample => panic!("{problem:?}\n{}", cluster.logs()),
    }
}

/// A change can't be planned without a leader of group 0. It must not take effect when the leader returns.
#[tokio::test(flavor = "multi_thread")]
async fn a_leave_without_a_leader_does_not_happen() {
    let mut cluster = Cluster::start(3, "fjall").await;
    cluster.wait_for_members(0, &["node1", "node2", "node3"], |replicas| replicas == 8).await;
    let leader = info(cluster.nodes[0].channel()).await.unwrap().leader;
    let at = |name: &str| (0..3).find(|at| format!("node{}", at + 1) == name).unwrap();
    let leader = at(&leader);
    let (asked, other) = ((leader + 1) % 3, (leader + 2) % 3);
    // The paused nodes still receive requests, but do not respond.
    cluster.nodes[leader].pause();
    cluster.nodes[other].pause();
    let mut client = ClusterClient::new(cluster.nodes[asked].channel());
    let request = LeaveRequest { node: format!("node{}", other + 1) };
    let mut leaving = tokio::spawn(async move { client.leave(request).await });
    // The call waits for the leader, since the remaining node can't elect another one.
    let early = tokio::time::timeout(Duration::from_secs(1), &mut leaving).await;
    assert!(early.is_err(), "the call does not wait for the leader: {early:?}");
    cluster.nodes[leader].kill();
    let status = leaving.await.unwrap().unwrap_err();
    cluster.nodes[other].resume();
    let error = from_status(&status, Happened::Unknown);
    assert_eq!((error.reason, error.happened()), (Reason::Unavailable, Happened::No), "{error}");
    cluster.nodes[leader].start();
    cluster.wait_until_serving().await;
    cluster.wait_for_members(0, &["node1", "node2", "node3"], |replicas| replicas == 8).await;
}

/// While a node is down, its replicas move to another node. They move back later, with new ids. The node must destroy
/// its old replicas first. Otherwise it would process their log entries again at each start, and the log would keep
/// them forever.
#[tokio::test(flavor = "multi_thread")]
async fn old_replicas_are_destroyed_before_new_ones_arrive() {
    let mut cluster = add_node_while_another_is_down("sled").await;
    let excluded = format!("RemoveLearner({:?})", ReplicaId::new(NodeId(4), 1));
    let started = Instant::now();
    while !cluster.logs().contains(&excluded) {
        assert!(started.elapsed() < WAIT_MAX, "no replica moves:\n{}", cluster.logs());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    remove_added_node(&mut cluster).await;
    let log = cluster.nodes[3].log();
    assert!(
        log.contains("destroying a replica that its group has excluded"),
        "no replica moved away and back:\n{log}"
    );
    assert_eq!(cluster.nodes[3].stop(), Some(0), "{log}");
    cluster.nodes[3].start();
    cluster.nodes[3].wait_until_serving().await;
    let log = cluster.nodes[3].log();
    let opened: Vec<&str> = log.lines().filter(|line| line.contains("engine opened")).collect();
    assert!(opened[1].contains("clean=false") && opened[2].contains("clean=true"), "{opened:?}\n{log}");
}

/// Removing the new member must cancel its incoming replicas, whatever their progress.
#[tokio::test(flavor = "multi_thread")]
async fn removing_a_node_cancels_its_incoming_replicas() {
    let mut cluster = add_node_while_another_is_down("fjall").await;
    remove_added_node(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plan_is_rejected_after_the_cluster_has_changed() {
    let cluster = Cluster::start(4, "fjall").await;
    cluster.wait_for_members(0, &MEMBERS, |replicas| replicas == 6).await;
    let mut client = MaintenanceClient::new(cluster.nodes[0].channel());
    let outdated = plan(&mut client, "leave node4").await;
    assert_eq!(outdated.moves.len(), 6, "{outdated:?}");
    plan_and_apply(&mut client, "set weight node1=2").await;
    assert_outdated(&mut client, &outdated).await;
    plan_and_apply(&mut client, "leave node4").await;
    cluster.wait_for_members(0, &MEMBERS[..3], |replicas| replicas == 8).await;
}

/// Followers apply a change later than the leader acknowledges it. They must still reject plans from before it.
#[tokio::test(flavor = "multi_thread")]
async fn a_plan_is_rejected_by_a_node_that_has_not_applied_the_last_change() {
    let cluster = Cluster::start(4, "fjall").await;
    cluster.wait_for_members(0, &MEMBERS, |replicas| replicas == 6).await;
    let client = |at: usize| MaintenanceClient::new(cluster.nodes[at].channel());
    for weight in [2, 1, 2, 1, 2, 1] {
        let leader = info(cluster.nodes[0].channel()).await.unwrap().leader;
        let leader = MEMBERS.iter().position(|name| *name == leader).unwrap_or(0);
        // node4 does not vote in group 0, so the leader does not wait for it.
        let mut lagging = client(3);
        let outdated = plan(&mut lagging, "leave node2").await;
        plan_and_apply(&mut client(leader), &format!("set weight node1={weight}")).await;
        assert_outdated(&mut lagging, &outdated).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancelled_leave_keeps_the_node_and_its_replicas() {
    let cluster = Cluster::start(4, "fjall").await;
    let client = Client::connect(&cluster.nodes[0].address()).unwrap().with_timeout(WAIT_MAX);
    wait_for_node4(&client, NodeState::Active, 0).await;
    client.control_moves(MoveControl::Pause).await.unwrap();
    assert!(client.leave("node4").await.unwrap_err().message.contains("paused"));
    client.control_moves(MoveControl::Resume).await.unwrap();
    // The removal takes many steps, each of which waits for a background loop.
    client.leave("node4").await.unwrap();
    assert!(client.join(&cluster.nodes[3].address()).await.unwrap().is_member);
    wait_for_node4(&client, NodeState::Active, 0).await;
    cluster.wait_for_members(0, &MEMBERS, |replicas| replicas == 6).await;
}

/// Waits until node4 is in the given state and the given number of partitions are moving or waiting to move.
async fn wait_for_node4(client: &Client, state: NodeState, moves: usize) {
    let started = Instant::now();
    loop {
        let (nodes, listed) = (client.nodes().await.unwrap_or_default(), client.moves().await);
        let has_state = nodes.iter().any(|node| node.name == "node4" && node.state() == state);
        if has_state && listed.as_ref().is_ok_and(|listed| listed.moves.len() == moves) {
            return;
        }
        assert!(started.elapsed() < WAIT_MAX, "expected {state:?} and {moves} moves: {nodes:?}\n{listed:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn plan(client: &mut MaintenanceClient<Channel>, change: &str) -> Plan {
    client.plan_change(PlanChangeRequest { change: change.into() }).await.unwrap().into_inner()
}

/// Checks that a plan is rejected as outdated. Retries while the node can't tell, for example during an election.
async fn assert_outdated(client: &mut MaintenanceClient<Channel>, plan: &Plan) {
    let started = Instant::now();
    loop {
        let refused = client.apply_plan(ApplyPlanRequest { id: plan.id.clone() }).await.unwrap_err();
        if refused.message().contains("id is wrong, or the cluster has changed") {
            return;
        }
        assert!(refused.code() == Code::Unavailable && started.elapsed() < WAIT_MAX, "{refused}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Makes a change as soon as all partitions have a leader.
async fn plan_and_apply(client: &mut MaintenanceClient<Channel>, change: &str) {
    let started = Instant::now();
    loop {
        let plan = plan(client, change).await;
        let Err(refused) = client.apply_plan(ApplyPlanRequest { id: plan.id }).await else { return };
        assert!(started.elapsed() < WAIT_MAX, "{change}: {refused}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Starts four nodes, stops the fourth one, and adds a fifth, which takes over replicas from the stopped node.
async fn add_node_while_another_is_down(engine: &'static str) -> Cluster {
    let mut cluster = Cluster::start(4, engine).await;
    cluster.wait_for_members(0, &MEMBERS, |replicas| replicas == 6).await;
    for key in cluster.keys_of_all_partitions().await {
        put_until_known(&cluster.nodes[0].channel(), &key, "v").await.unwrap();
    }
    cluster.nodes[3].kill();
    let mut added = cluster.daemon(5).env("RUSHKV__PEERS", &cluster.nodes[0].address());
    added.start();
    added.wait_until_serving().await;
    cluster.nodes.push(added);
    cluster
}

async fn remove_added_node(cluster: &mut Cluster) {
    let client = Client::connect(&cluster.nodes[0].address()).unwrap().with_timeout(WAIT_MAX);
    // The replicas can't move back while node4 is down, so only the join can be undone.
    assert!(client.leave("node5").await.unwrap_err().message.contains("node4 does not respond"));
    client.cancel_change(client.moves().await.unwrap().change).await.unwrap();
    cluster.nodes[3].start();
    cluster.wait_for_members(0, &MEMBERS, |replicas| replicas == 6).await;
}

const MEMBERS: [&str; 4] = ["node1", "node2", "node3", "node4"];
