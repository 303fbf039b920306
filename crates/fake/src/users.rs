//! The users of the in-memory server. Their tokens are never checked.

use rushkv_protocol::error::{Error, Reason, to_status};
use rushkv_protocol::proto::v1;
use tonic::{Request, Response, Status};

use super::State;

/// The time of all changes, in milliseconds since the Unix epoch.
const NOW: u64 = 1_700_000_000_000;

type Changed = Result<Response<v1::ChangeUserResponse>, Status>;

fn after(ttl_ms: u64) -> u64 {
    if ttl_ms == 0 { 0 } else { NOW + ttl_ms }
}

fn stored(token: v1::NewToken) -> v1::Token {
    let id = token.hash[..4].iter().map(|byte| format!("{byte:02x}")).collect();
    v1::Token { id, created_at_unix_ms: NOW, expires_at_unix_ms: after(token.ttl_ms) }
}

impl State {
    async fn change(&self, call: &'static str, name: &str, change: impl FnOnce(&mut v1::User)) -> Changed {
        self.act(call, |state| {
            let mut users = state.users.lock();
            let user = users.iter_mut().find(|user| user.name == name).ok_or_else(|| {
                to_status(&Error::new(Reason::NotFound, format!("the cluster has no user \"{name}\"")))
            })?;
            change(user);
            Ok(state.user_changed())
        })
        .await
    }

    fn user_changed(&self) -> v1::ChangeUserResponse {
        v1::ChangeUserResponse {
            outdated_nodes: self.outdated_nodes.lock().clone(),
            cluster_url: self.cluster_url.lock().clone(),
            warnings: Vec::new(),
        }
    }
}

#[tonic::async_trait]
impl v1::users_server::Users for State {
    async fn list_users(
        &self,
        _: Request<v1::ListUsersRequest>,
    ) -> Result<Response<v1::ListUsersResponse>, Status> {
        self.act("list_users", |state| Ok(v1::ListUsersResponse { users: state.users.lock().clone() })).await
    }

    async fn add_user(&self, request: Request<v1::AddUserRequest>) -> Changed {
        let v1::AddUserRequest { name, rules, token } = request.into_inner();
        self.act("add_user", |state| {
            let tokens = token.into_iter().map(stored).collect();
            state.users.lock().push(v1::User { name, rules, tokens });
            Ok(state.user_changed())
        })
        .await
    }

    async fn apply_users(
        &self,
        _: Request<v1::ApplyUsersRequest>,
    ) -> Result<Response<v1::ApplyUsersResponse>, Status> {
        Err(Status::unimplemented("apply_users"))
    }

    async fn set_rules(&self, request: Request<v1::SetRulesRequest>) -> Changed {
        let v1::SetRulesRequest { user: name, rules, add } = request.into_inner();
        self.change("set_rules", &name, |user| {
            if !add {
                user.rules.clear();
            }
            for rule in rules {
                if !user.rules.contains(&rule) {
                    user.rules.push(rule);
                }
            }
        })
        .await
    }

    async fn remove_user(&self, request: Request<v1::RemoveUserRequest>) -> Changed {
        let name = request.into_inner().user;
        let removed = self.change("remove_user", &name, |_| {}).await?;
        self.users.lock().retain(|user| user.name != name);
        Ok(removed)
    }

    async fn add_token(&self, request: Request<v1::AddTokenRequest>) -> Changed {
        let v1::AddTokenRequest { user: name, token, others_ttl_ms } = request.into_inner();
        self.change("add_token", &name, |user| {
            match others_ttl_ms {
                Some(0) => user.tokens.clear(),
                Some(ttl) => user.tokens.iter_mut().for_each(|other| other.expires_at_unix_ms = after(ttl)),
                None => {}
            }
            user.tokens.extend(token.map(stored));
        })
        .await
    }

    async fn revoke_token(&self, request: Request<v1::RevokeTokenRequest>) -> Changed {
        let v1::RevokeTokenRequest { user: name, token } = request.into_inner();
        self.change("revoke_token", &name, |user| user.tokens.retain(|one| one.id != token)).await
    }

    async fn list_audit_log(
        &self,
        _: Request<v1::ListAuditLogRequest>,
    ) -> Result<Response<v1::ListAuditLogResponse>, Status> {
        self.act("list_audit_log", |_| {
            let entry = |at_unix_ms, user: &str, action: &str| v1::AuditEntry {
                at_unix_ms,
                user: user.into(),
                change: action.into(),
                ..v1::AuditEntry::default()
            };
            let (token, address) = ("3f2a91c0".into(), "10.0.0.9:51000".into());
            let entries = vec![
                v1::AuditEntry {
                    number: 1,
                    token,
                    address,
                    ..entry(NOW, "alice", "user add app: read,write app/*")
                },
                v1::AuditEntry { number: 2, ..entry(NOW + 61_000, "node:node4", "cluster join db4:8080") },
            ];
            Ok(v1::ListAuditLogResponse { entries })
        })
        .await
    }
}
