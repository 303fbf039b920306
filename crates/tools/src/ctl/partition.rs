//! Implements `rushkvctl partition list` and `partition show`.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use serde_json::json;

use crate::terminal::table::column;
use crate::terminal::text::{escape, insert_bytes};
use crate::terminal::{Cell, Fault, Format, Outcome, Printer};
use rushkv_client::Client;
use rushkv_client::error::{Error, Reason};
use rushkv_protocol::proto::v1;

pub(super) async fn list(client: &Client, printer: &mut Printer) -> Outcome {
    let mut partitions = client.partitions().await?;
    partitions.sort_by_key(|partition| partition.id);
    if printer.format() == Format::Json {
        printer.json(&partitions.iter().map(partition_json).collect())?;
        return Ok(0);
    }
    let columns = [
        column("PARTITION", "partition"),
        column("FIRST HASH", "first_hash"),
        column("LEADER", "leader"),
        column("REPLICAS", "replicas"),
        column("TERM", "term"),
        column("COMMIT", "commit_index"),
        column("APPLIED", "applied_index"),
        column("KEYS", "key_count"),
        column("DATA", "data_bytes"),
    ];
    let rows: Vec<_> = partitions
        .into_iter()
        .map(|partition| {
            vec![
                Cell::Number(u64::from(partition.id)),
                Cell::Text(hash(partition.first_hash)),
                Cell::name(&partition.leader),
                Cell::List(partition.replicas.iter().map(|replica| replica.node.clone()).collect()),
                Cell::Number(partition.term).known(is_known(&partition)),
                Cell::Number(partition.commit_index).known(is_known(&partition)),
                Cell::Number(partition.applied_index).known(is_known(&partition)),
                Cell::Number(partition.key_count).known(is_known(&partition)),
                Cell::Size(partition.data_bytes).known(is_known(&partition)),
            ]
        })
        .collect();
    printer.rows(&columns, &rows)?;
    Ok(0)
}

pub(super) async fn show(key: OsString, client: &Client, printer: &mut Printer) -> Outcome {
    let key = key.into_vec();
    let located = client.locate(key.clone()).await?;
    let Some(partition) = located.partition else {
        let message = "invalid response: the partition of the key is missing";
        return Err(Fault::Call(Error::new(Reason::Internal, message)));
    };
    if printer.format() == Format::Json {
        let mut object = serde_json::Map::new();
        insert_bytes(&mut object, "key", &key);
        object.insert("hash".into(), hash(located.hash).into());
        let partition = partition_json(&partition);
        object.extend(
            partition.as_object().into_iter().flatten().map(|(name, value)| (name.clone(), value.clone())),
        );
        printer.json(&serde_json::Value::Object(object))?;
        return Ok(0);
    }
    printer.record(&[
        (column("Key", "key"), Cell::Text(escape(&key))),
        (column("Hash", "hash"), Cell::Text(hash(located.hash))),
        (column("Partition", "partition"), Cell::Number(u64::from(partition.id))),
        (column("First hash", "first_hash"), Cell::Text(hash(partition.first_hash))),
        (column("Last hash", "last_hash"), Cell::Text(hash(partition.last_hash))),
        (column("Leader", "leader"), Cell::name(&partition.leader)),
        (column("Term", "term"), Cell::Number(partition.term).known(is_known(&partition))),
        (
            column("Commit index", "commit_index"),
            Cell::Number(partition.commit_index).known(is_known(&partition)),
        ),
        (
            column("Applied index", "applied_index"),
            Cell::Number(partition.applied_index).known(is_known(&partition)),
        ),
        (column("Keys", "key_count"), Cell::Number(partition.key_count).known(is_known(&partition))),
        (column("Data", "data_bytes"), Cell::Size(partition.data_bytes).known(is_known(&partition))),
        (column("Replicas", "replicas"), Cell::List(partition.replicas.iter().map(replica_text).collect())),
    ])?;
    Ok(0)
}

/// Returns whether a replica has reported the figures of a partition. Terms start at 1.
fn is_known(partition: &v1::Partition) -> bool {
    partition.term > 0
}

/// Formats a hash as a hexadecimal string of fixed length, so that the strings sort in the same order as the numbers.
/// JSON numbers are not used, because many parsers can't represent 64 bits exactly.
fn hash(hash: u64) -> String {
    format!("{hash:016x}")
}

fn role(replica: &v1::Replica) -> &'static str {
    match replica.role() {
        v1::ReplicaRole::Leader => "leader",
        v1::ReplicaRole::Follower => "follower",
        v1::ReplicaRole::Learner => "learner",
        v1::ReplicaRole::Candidate => "candidate",
        v1::ReplicaRole::Unspecified => "unknown",
    }
}

fn replica_text(replica: &v1::Replica) -> String {
    format!("{} ({}, at {})", replica.node, role(replica), replica.match_index)
}

fn partition_json(partition: &v1::Partition) -> serde_json::Value {
    let replicas: Vec<_> = partition
        .replicas
        .iter()
        .map(|replica| {
            json!({
                "node": replica.node,
                "role": role(replica),
                "match_index": replica.match_index,
            })
        })
        .collect();
    json!({
        "partition": partition.id,
        "first_hash": hash(partition.first_hash),
        "last_hash": hash(partition.last_hash),
        "leader": if partition.leader.is_empty() { None } else { Some(&partition.leader) },
        "term": is_known(partition).then_some(partition.term),
        "commit_index": is_known(partition).then_some(partition.commit_index),
        "applied_index": is_known(partition).then_some(partition.applied_index),
        "key_count": is_known(partition).then_some(partition.key_count),
        "data_bytes": is_known(partition).then_some(partition.data_bytes),
        "replicas": replicas,
    })
}
