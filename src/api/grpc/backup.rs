//! The `rushkv.v1.Backup` service. A thin adapter for the node.

use std::sync::Arc;

use bytes::Bytes;
use tonic::{Request, Status};

use super::kv::respond as respond_routed;
use super::users::{parse_rules, quota_limits, token_hash};
use super::{NodeService, RpcResult, respond};
use crate::access::Action;
use crate::api::admission::origin::Origin;
use crate::api::deadline::Clock;
use crate::api::wire::invalid;
use crate::cluster::backup::Cut;
use crate::error::{Result, excerpt, to_status};
use crate::limits::{KEY_BYTES_MAX, check_size};
use crate::meta::{
    Actor, BackupCommand, Command, Finding, Restore, Revocations, Setting, Settings, Token, User,
    VerifiedPoint,
};
use crate::proto::v1;
use crate::proto::v1::backup_server::Backup;
use crate::proto::v1::report_backup_request::Finding as WireFinding;
use crate::types::PartitionId;

#[tonic::async_trait]
impl Backup for NodeService {
    async fn take_cut(&self, request: Request<v1::TakeCutRequest>) -> RpcResult<v1::Cut> {
        let (limit, by) = (Clock::of(&request).unary(), Origin::of(&request).actor());
        let cut = limit.read(async {
            // A cut contains the hashes of all tokens.
            self.node.backups.record_reader(&by, false, limit.node).await?;
            self.node.backups.cut(request.get_ref().dry_run, limit.node).await
        });
        respond(cut.await.map(|cut| self.to_wire(cut)))
    }

    async fn read_changes(
        &self,
        request: Request<v1::ReadChangesRequest>,
    ) -> RpcResult<v1::ReadChangesResponse> {
        let (limit, by) = (Clock::of(&request).unary(), Origin::of(&request).actor());
        let call = Origin::of(&request).call(limit.node);
        let (request, router) = (request.into_inner(), &self.node.router);
        let (partition, bytes) =
            request.position.as_ref().map_or((0, 0), |it| (it.partition, it.cursor.len()));
        check_size("the cursor is", bytes, KEY_BYTES_MAX, "bytes").map_err(|error| to_status(&error))?;
        let starts_copy = request.position.as_ref().is_none_or(|it| it.revision.is_none());
        let read = limit.read(async {
            self.node.backups.record_reader(&by, starts_copy, limit.node).await?;
            router.copies.read_changes(request, &call).await
        });
        respond_routed(router.leaders.with_leader(PartitionId(partition), read.await))
    }

    async fn lease_target(
        &self,
        request: Request<v1::LeaseTargetRequest>,
    ) -> RpcResult<v1::LeaseTargetResponse> {
        let limit = Clock::of(&request).unary();
        let v1::LeaseTargetRequest { target, url_hash, runner, release } = request.into_inner();
        let lease = Command::Backup(BackupCommand::Lease { target, url_hash, runner, release, now: 0 });
        respond(
            limit
                .write(self.node.router.metadata.change(&lease, limit.node))
                .await
                .map(|_| v1::LeaseTargetResponse {}),
        )
    }

    async fn report_backup(
        &self,
        request: Request<v1::ReportBackupRequest>,
    ) -> RpcResult<v1::ReportBackupResponse> {
        let (limit, request) = (Clock::of(&request).unary(), request.into_inner());
        self.node.view.check_cluster_id(&request.cluster_id).map_err(|error| to_status(&error))?;
        let v1::ReportBackupRequest { target, url_hash, finding, .. } = request;
        let finding = match finding {
            Some(WireFinding::Verified(v1::VerifiedPoint { point, at_unix_ms, interval_ms })) => {
                let interval_ms = self.node.backups.interval_ms(target, interval_ms);
                Finding::Verified(VerifiedPoint { point, at: at_unix_ms, interval_ms })
            }
            Some(WireFinding::Problem(problem)) => Finding::Problem(problem),
            None => return Err(to_status(&invalid("the report has no finding"))),
        };
        let report = Command::Backup(BackupCommand::Report { target, url_hash, finding, now: 0 });
        respond(
            limit
                .write(self.node.router.metadata.change(&report, limit.node))
                .await
                .map(|_| v1::ReportBackupResponse {}),
        )
    }

    async fn forget_target(
        &self,
        request: Request<v1::ForgetTargetRequest>,
    ) -> RpcResult<v1::ForgetTargetResponse> {
        let limit = Clock::of(&request).unary();
        let by = Origin::of(&request).actor();
        let forgotten = limit.write(self.node.backups.forget(request.get_ref().target, &by, limit.node));
        respond(forgotten.await.map(|existed| v1::ForgetTargetResponse { existed }))
    }

    async fn begin_restore(
        &self,
        request: Request<v1::BeginRestoreRequest>,
    ) -> RpcResult<v1::BeginRestoreResponse> {
        let (limit, by, backups) = (Clock::of(&request).unary(), restorer(&request)?, &self.node.backups);
        let v1::BeginRestoreRequest { restore, revision_max, dry_run, data_bytes } = request.into_inner();
        let begun = match dry_run {
            true => {
                limit.read(async { tokio::try_join!(backups.check_restore(limit.node), self.room()) }).await
            }
            false => {
                let restore = restore_from_wire(restore.unwrap_or_default());
                let cut = limit
                    .write(backups.begin_restore(restore, revision_max, data_bytes, &by, limit.node))
                    .await;
                cut.map(|cut| (cut, Vec::new()))
            }
        };
        respond(begun.map(|(cut, nodes)| {
            let restore = cut.metadata.backups.restore.clone().map(restore_to_wire);
            let mut cluster = self.to_wire(cut);
            // Show only enough to recognize the tokens of a backup.
            let tokens = cluster.users.iter_mut().flat_map(|user| &mut user.tokens);
            tokens.for_each(|token| token.hash.truncate(size_of::<u64>()));
            v1::BeginRestoreResponse { restore, cluster: Some(cluster), nodes }
        }))
    }

    async fn clear_partition(
        &self,
        request: Request<v1::ClearPartitionRequest>,
    ) -> RpcResult<v1::ClearPartitionResponse> {
        let (limit, _) = (Clock::of(&request).unary(), restorer(&request)?);
        let call = Origin::of(&request).call(limit.node);
        let v1::ClearPartitionRequest { partition, generation, start_key } = request.into_inner();
        let cleared = limit.write(async {
            check_size("the start key is", start_key.len(), KEY_BYTES_MAX, "bytes")?;
            self.check_restoring(PartitionId(partition))?;
            self.node.backups.clear(PartitionId(partition), generation, start_key, &call).await
        });
        respond(cleared.await.map(|next_key| v1::ClearPartitionResponse { next_key }))
    }

    async fn import_records(
        &self,
        request: Request<v1::ImportRecordsRequest>,
    ) -> RpcResult<v1::ImportRecordsResponse> {
        let (limit, _, router) = (Clock::of(&request).unary(), restorer(&request)?, &self.node.router);
        let call = Origin::of(&request).call(limit.node);
        let partition = PartitionId(request.get_ref().partition);
        let imported = limit.write(async {
            self.check_restoring(partition)?;
            router.copies.import(partition, request.into_inner().into(), &call).await
        });
        respond_routed(
            router.leaders.with_leader(partition, imported.await.map(|()| v1::ImportRecordsResponse {})),
        )
    }

    async fn finish_restore(
        &self,
        request: Request<v1::FinishRestoreRequest>,
    ) -> RpcResult<v1::FinishRestoreResponse> {
        let (limit, by) = (Clock::of(&request).unary(), restorer(&request)?);
        let v1::FinishRestoreRequest { restore: id, ancestors, users, settings, revocations, quotas } =
            request.into_inner();
        let finished = limit.write(async {
            let names: Vec<&str> = users.iter().map(|user| &*user.name).collect();
            let action =
                excerpt(&format!("restore finished; users in the backup: {}", names.join(","))).to_string();
            let (users, settings) = (users.into_iter().map(user).collect::<Result<_>>()?, parse(&settings)?);
            let v1::SavedRevocations { declared, others } = revocations.unwrap_or_default();
            let revocations = Revocations { declared: declared.into(), others: others.into() };
            let quotas = quota_limits(quotas)?;
            let finish = BackupCommand::FinishRestore { id, ancestors, users, revocations, quotas, settings };
            self.node.backups.change(finish, &action, &by, limit.node).await
        });
        respond(finished.await.map(|_| v1::FinishRestoreResponse {}))
    }
}

impl NodeService {
    fn check_restoring(&self, partition: PartitionId) -> Result<()> {
        let state = self.node.view.metadata()?;
        if state.backups.restore.is_none() {
            return Err(crate::error::refused("no restore is in progress"));
        } else if !state.partitions.contains_key(&partition) {
            return Err(invalid(format!("there is no partition {partition}")));
        }
        Ok(())
    }

    /// Returns the disk space and the partitions of each node that responds.
    async fn room(&self) -> Result<Vec<v1::NodeRoom>> {
        let info = self.node.status.cluster_info().await?;
        let room = |node: &v1::Node| {
            let has_replica =
                |it: &&v1::Partition| it.replicas.iter().any(|replica| replica.node == node.name);
            v1::NodeRoom {
                node: node.name.clone(),
                engine: node.engine.clone(),
                free_bytes: node.disk_free_bytes.saturating_sub(node.disk_reserve_bytes),
                partitions: info.partitions.iter().filter(has_replica).map(|it| it.id).collect(),
            }
        };
        Ok(info.nodes.iter().filter(|node| node.is_reachable).map(room).collect())
    }

    fn to_wire(&self, Cut { metadata, mut partitions, at_unix_ms }: Cut) -> v1::Cut {
        let token = |token: &Token| v1::SavedToken {
            hash: Bytes::copy_from_slice(token.hash.as_bytes()),
            created_at_unix_ms: token.created_at,
            expires_at_unix_ms: token.expires_at,
            is_declared: token.is_declared,
        };
        let user = |user: &Arc<User>| v1::SavedUser {
            name: user.name.clone(),
            rules: user.rules.0.iter().map(|rule| rule.text().into()).collect(),
            tokens: user.tokens.iter().map(token).collect(),
        };
        let ca_hashes = self.node.tls.iter().flat_map(|tls| tls.ca_hashes());
        let targets = metadata.backups.targets.iter().map(|(&id, target)| v1::BackupTarget {
            id,
            url_hash: target.url_hash,
            point: target.verified().map(|it| it.point.clone()).unwrap_or_default(),
        });
        let Revocations { declared, others } = Revocations::clone(&metadata.users.revocations);
        let quota =
            |(prefix, limit): (&String, &u64)| v1::Quota { prefix: prefix.clone(), limit_bytes: *limit };
        partitions.sort_by_key(|partition| partition.first_hash);
        v1::Cut {
            cluster_id: metadata.cluster_id.clone(),
            ancestors: metadata.backups.ancestors.clone(),
            at_unix_ms,
            partitions,
            users: metadata.users.by_name.values().map(user).collect(),
            settings: self.node.settings.current_settings(),
            ca_hashes: ca_hashes.map(|hash| Bytes::copy_from_slice(&hash)).collect(),
            metadata_revision: metadata.metadata_revision(),
            targets: targets.collect(),
            revocations: Some(v1::SavedRevocations { declared: declared.into(), others: others.into() }),
            quotas: metadata.users.quotas.iter().map(quota).collect(),
        }
    }
}

fn restore_from_wire(restore: v1::Restore) -> Restore {
    Restore {
        id: restore.id,
        replaces: Some(restore.replaces).filter(|id| *id != 0),
        point: restore.point,
        point_at: restore.point_unix_ms,
        expired_before: restore.expired_before_unix_ms,
        losses_hash: restore.losses_hash,
    }
}

fn restore_to_wire(restore: Restore) -> v1::Restore {
    v1::Restore {
        id: restore.id,
        replaces: restore.replaces.unwrap_or(0),
        point: restore.point,
        point_unix_ms: restore.point_at,
        expired_before_unix_ms: restore.expired_before,
        losses_hash: restore.losses_hash,
    }
}

/// Returns the administrator, who must also have the right to write all keys.
fn restorer<T>(request: &Request<T>) -> Result<Actor, Status> {
    let origin = Origin::of(request);
    origin.caller.check_range(Action::Write, None, None).map_err(|error| to_status(&error))?;
    Ok(origin.actor())
}

fn user(saved: v1::SavedUser) -> Result<User> {
    let token = |it: &v1::SavedToken| {
        Ok(Token {
            hash: token_hash(&it.hash)?,
            created_at: it.created_at_unix_ms,
            expires_at: it.expires_at_unix_ms,
            is_declared: it.is_declared,
        })
    };
    Ok(User {
        name: saved.name,
        rules: parse_rules(&saved.rules, crate::access::Rule::parse)?,
        tokens: saved.tokens.iter().map(token).collect::<Result<_>>()?,
    })
}

/// Leaves out the settings that depend on the size of the cluster, or on its disks.
fn parse(saved: &[v1::Setting]) -> Result<Settings> {
    let settings = Setting::ALL.into_iter().filter(|setting| {
        !matches!(setting, Setting::Replicas | Setting::Partitions | Setting::ReplaceEmptyDisks)
    });
    let found =
        settings.filter_map(|setting| Some((setting, saved.iter().find(|it| it.name == setting.name())?)));
    found.map(|(setting, saved)| Ok((setting, setting.parse(&saved.value).map_err(invalid)?))).collect()
}
