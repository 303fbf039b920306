//! Implements the commands `cluster` and `stats`.

use crate::cli::Session;
use crate::terminal::table::column;
use crate::terminal::{Cell, Outcome};

pub(in crate::cli) async fn cluster(session: &mut Session) -> Outcome {
    let mut nodes = session.client.nodes().await?;
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    let columns = [column("NODE", "node"), column("ADDRESS", "address"), column("LEADER", "is_leader")];
    let rows: Vec<_> = nodes
        .into_iter()
        .map(|node| {
            vec![Cell::name(&node.name), Cell::name(&node.address), Cell::Flag(node.is_group0_leader)]
        })
        .collect();
    session.printer.rows(&columns, &rows)?;
    Ok(0)
}

pub(in crate::cli) async fn stats(session: &mut Session) -> Outcome {
    let rushkv_protocol::proto::v1::OverviewResponse { info, nodes, partitions, .. } =
        session.client.overview_of_member().await?;
    let info = info.unwrap_or_default();
    let partition_sum =
        |field: fn(&rushkv_protocol::proto::v1::Partition) -> u64| partitions.iter().map(field).sum();
    let node_sum = |field: fn(&rushkv_protocol::proto::v1::Node) -> u64| nodes.iter().map(field).sum();
    // A sum is unknown if one of its parts is.
    let (has_leaders, has_nodes) =
        (partitions.iter().all(|it| !it.leader.is_empty()), nodes.iter().all(|it| it.is_reachable));
    let problems: Vec<String> = info.problems.iter().map(|problem| problem.reason.clone()).collect();
    session.printer.record(&[
        (column("Cluster", "cluster_name"), Cell::name(&info.cluster_name)),
        (column("Leader", "leader"), Cell::name(&info.leader)),
        (column("Nodes", "node_count"), Cell::Number(u64::from(info.node_count))),
        (column("Replicas", "replicas"), Cell::Number(u64::from(info.replicas))),
        (column("Partitions", "partition_count"), Cell::Number(u64::from(info.partition_count))),
        (
            column("- with leader", "partitions_with_leader"),
            Cell::Number(u64::from(info.partitions_with_leader)),
        ),
        (
            column("Keys", "key_count"),
            Cell::Number(partition_sum(|partition| partition.key_count)).known(has_leaders),
        ),
        (
            column("Data", "data_bytes"),
            Cell::Size(partition_sum(|partition| partition.data_bytes)).known(has_leaders),
        ),
        (
            column("Engine on disk", "engine_disk_bytes"),
            Cell::Size(node_sum(|node| node.engine_disk_bytes)).known(has_nodes),
        ),
        (column("WAL on disk", "wal_bytes"), Cell::Size(node_sum(|node| node.wal_bytes)).known(has_nodes)),
        (
            column("Disk free", "disk_free_bytes"),
            Cell::Size(node_sum(|node| node.disk_free_bytes)).known(has_nodes),
        ),
        (column("Problems", "problems"), Cell::List(problems)),
    ])?;
    Ok(0)
}
