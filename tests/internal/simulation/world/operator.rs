//! Simulates an operator who bootstraps the cluster, adds a user and a node, and removes another node.

use std::collections::BTreeMap;
use std::time::Duration;

use rushkv_protocol::token::TokenHash;
use tokio::time::{Instant, sleep};

use super::host::Host;
use super::rng::Rng;
use crate::access::{Rule, Rules};
use crate::meta::{
    self, Actor, AuditEntry, Command, CreateCluster, Join, Member, MemberState, Response, Token, UserChange,
};
use crate::simulation::{CLUSTER_ID, INITIAL_NODES, PARTITIONS, REPLICAS, sim};
use crate::types::NodeId;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Bootstraps a cluster from the first `nodes` nodes.
pub async fn bootstrap(nodes: u32) {
    bootstrap_with(nodes, REPLICAS, PARTITIONS).await;
}

/// Does the same as [`bootstrap`] with other numbers of replicas and partitions. Clients support only [`PARTITIONS`].
pub async fn bootstrap_with(nodes: u32, replicas: u32, partitions: u32) {
    let members = (1..=nodes).map(|id| Member {
        name: format!("node{id}"),
        address: format!("node{id}:8080"),
        zone: String::new(),
        weight: 1,
        disk_id: format!("disk{id}"),
        update_number: 0,
        state: MemberState::Active,
    });
    let mut members: BTreeMap<NodeId, Member> = meta::number_members(members);
    for (number, member) in &mut members {
        member.zone = sim().nodes.borrow()[number].zone.into();
    }
    set_founders(true);
    let voters = [1, 2, 3].map(|id| meta::group0_replica(NodeId(id)));
    let first = sim().meta(NodeId(1)).expect("the node is not running").group;
    sim().run_on(NodeId(1), async move |_| first.initialize(&voters).await.unwrap()).await.unwrap();
    let form = CreateCluster {
        cluster_id: CLUSTER_ID.into(),
        cluster_name: CLUSTER_ID.into(),
        version: meta::supported_version(),
        replicas,
        partitions,
        awaits_restore: false,
        members,
    };
    change(NodeId(1), &Command::CreateCluster(form), REQUEST_TIMEOUT).await.unwrap();
}

/// Sets whether the running processes have created the cluster. Others lift the revisions before their first write.
pub fn set_founders(are_founders: bool) {
    let nodes = Vec::from_iter(sim().nodes.borrow().keys().copied());
    for process in nodes.into_iter().filter_map(|node| sim().process(node)) {
        process.view.is_founder.store(are_founders, std::sync::atomic::Ordering::Relaxed);
    }
}

/// Adds a user, and then adds a node and removes another one in random order.
pub async fn run(rng: Rng, recovers_prefix: bool) {
    let mut changes = [true, false];
    if rng.chance(50) {
        changes.reverse();
    }
    add_user(&rng).await;
    for joins in changes {
        sleep(rng.ms(3000, 15_000)).await;
        match joins {
            true => join(&rng, recovers_prefix).await,
            false => leave(&rng).await,
        }
        sim().changes.set(sim().changes.get() + 1);
    }
}

/// Adds a user, and replaces its token.
async fn add_user(rng: &Rng) {
    let rules = Rules(vec![Rule::parse(b"read,write *").unwrap()]);
    let token = |id| Token {
        hash: TokenHash::from_bytes([id; 32]),
        created_at: 1,
        expires_at: None,
        is_declared: false,
    };
    for change in [
        UserChange::Add { rules, token: Some(token(1)) },
        UserChange::AddToken { token: token(2), others_expire_at: Some(1) },
    ] {
        propose(rng, Command::ChangeUser { name: "app".into(), change }).await;
    }
}

/// Proposes a command on random nodes until it succeeds. It is recorded in the audit log.
pub async fn propose(rng: &Rng, command: Command) -> Response {
    let entry = AuditEntry::new(1, Actor::named("operator"), &format!("{command:?}"));
    let command = Command::Audited { entry, command: Box::new(command) };
    loop {
        let node = *rng.pick(&sim().members());
        if let Some(answer) = change(node, &command, REQUEST_TIMEOUT).await {
            return answer;
        }
        sleep(Duration::from_millis(200)).await;
    }
}

/// Proposes a command to group 0 through the router of a node. Returns `None` if this fails, or if the node crashes.
pub async fn change(node: NodeId, command: &Command, within: Duration) -> Option<Response> {
    let command = command.clone();
    sim()
        .run_on(node, async move |process| {
            process.router.metadata.change(&command, Instant::now() + within).await
        })
        .await?
        .ok()
}

async fn join(rng: &Rng, recovers_prefix: bool) {
    let name = format!("node{}", INITIAL_NODES + 1);
    let join = Join {
        address: format!("{name}:8080"),
        disk_id: format!("disk{}", INITIAL_NODES + 1),
        name,
        zone: String::new(),
        weight: 1,
        version_max: meta::supported_version(),
    };
    let Response::Number(id) = propose(rng, Command::Join(join)).await else {
        panic!("a join must return a node number");
    };
    sim().log(format!("{id} joins"));
    sim().nodes.borrow_mut().insert(id, Host::new(id, recovers_prefix));
    sim().start(id);
}

async fn leave(rng: &Rng) {
    let id = *rng.pick(&sim().members());
    sim().log(format!("{id} starts to leave"));
    propose(rng, Command::Leave(id)).await;
    loop {
        sleep(Duration::from_millis(500)).await;
        let members = sim().members();
        let metas = members.iter().filter_map(|node| sim().meta(*node));
        if metas.into_iter().any(|meta| meta.state.borrow().removed.contains_key(&id)) {
            break;
        }
    }
    sim().log(format!("{id} has left"));
    if let Some(node) = sim().nodes.borrow_mut().get_mut(&id) {
        node.is_member = false;
    }
    sim().crash(id, false);
}
