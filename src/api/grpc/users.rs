//! The `rushkv.v1.Users` service: users, their tokens and rules, and the audit log. A thin adapter for the node.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use rushkv_protocol::token::TokenHash;
use tonic::Request;

use super::{NodeService, RpcResult, respond};
use crate::access::{Rule, Rules};
use crate::api::admission::origin::Origin;
use crate::api::deadline::Clock;
use crate::api::wire::invalid;
use crate::cluster::users::Declaration;
use crate::error::{Error, Reason, Result, excerpt, to_status};
use crate::limits::{RULES_BYTES_MAX, RULES_PER_USER_MAX, TOKENS_PER_USER_MAX, check_size};
use crate::meta::{AuditEntry, QuotaLimits, Token, User, UserChange};
use crate::proto::v1;
use crate::proto::v1::users_server::Users;
use crate::runtime::unix_ms;

impl NodeService {
    /// Changes a user. `convert` returns the name of the user and the change.
    async fn change<T>(
        &self,
        request: Request<T>,
        convert: impl FnOnce(T) -> Result<(String, UserChange)>,
    ) -> RpcResult<v1::ChangeUserResponse> {
        let limit = Clock::of(&request).unary();
        let by = Origin::of(&request).actor();
        let mut warnings = Vec::new();
        let changed = match convert(request.into_inner()) {
            Ok((name, change)) => {
                warnings = self.node.users.warnings(&name, &change, &by);
                limit.write(self.node.users.change_user(&name, change, &by, limit.node)).await
            }
            Err(error) => Err(error),
        };
        respond(changed.map(|outdated_nodes| {
            let cluster_url = self.node.status.cluster_url().map(|url| url.expose()).unwrap_or_default();
            v1::ChangeUserResponse { outdated_nodes, cluster_url, warnings }
        }))
    }
}

#[tonic::async_trait]
impl Users for NodeService {
    async fn list_users(&self, _: Request<v1::ListUsersRequest>) -> RpcResult<v1::ListUsersResponse> {
        let users = self.node.view.metadata().map(|state| state.users.by_name.values().map(user).collect());
        respond(users.map(|users| v1::ListUsersResponse { users }))
    }

    async fn add_user(&self, request: Request<v1::AddUserRequest>) -> RpcResult<v1::ChangeUserResponse> {
        self.change(request, |v1::AddUserRequest { name, rules: texts, token }| {
            let token = token.map(|token| new_token(token, unix_ms())).transpose()?;
            Ok((name, UserChange::Add { rules: rules(&texts)?, token }))
        })
        .await
    }

    async fn set_rules(&self, request: Request<v1::SetRulesRequest>) -> RpcResult<v1::ChangeUserResponse> {
        self.change(request, |v1::SetRulesRequest { user, rules: texts, add }| {
            let change = if add { UserChange::AddRules } else { UserChange::SetRules };
            Ok((user, change(rules(&texts)?)))
        })
        .await
    }

    async fn remove_user(
        &self,
        request: Request<v1::RemoveUserRequest>,
    ) -> RpcResult<v1::ChangeUserResponse> {
        self.change(request, |v1::RemoveUserRequest { user }| Ok((user, UserChange::Remove))).await
    }

    async fn add_token(&self, request: Request<v1::AddTokenRequest>) -> RpcResult<v1::ChangeUserResponse> {
        self.change(request, |v1::AddTokenRequest { user, token, others_ttl_ms }| {
            let now = unix_ms();
            let token = token.ok_or_else(|| invalid("the request has no token"))?;
            let others_expire_at = others_ttl_ms.map(|ttl| now.saturating_add(ttl));
            Ok((user, UserChange::AddToken { token: new_token(token, now)?, others_expire_at }))
        })
        .await
    }

    async fn revoke_token(
        &self,
        request: Request<v1::RevokeTokenRequest>,
    ) -> RpcResult<v1::ChangeUserResponse> {
        self.change(request, |v1::RevokeTokenRequest { user, token: id }| {
            let known = self.node.users.user(&user)?;
            let hash = known.tokens.iter().map(|token| token.hash).find(|hash| hash.id() == id);
            // Leave the ID out of the error, because some people enter the token itself by mistake.
            let message =
                format!("the user {user} has no token with this ID; rushkvctl user list shows them");
            let hash = hash.ok_or_else(|| Error::new(Reason::NotFound, message))?;
            Ok((user, UserChange::RevokeToken(hash)))
        })
        .await
    }

    async fn apply_users(
        &self,
        request: Request<v1::ApplyUsersRequest>,
    ) -> RpcResult<v1::ApplyUsersResponse> {
        let (limit, by) = (Clock::of(&request).unary(), Origin::of(&request).actor());
        let v1::ApplyUsersRequest { users, prune, dry_run, quotas, force, prune_count } =
            request.into_inner();
        let users = declared_users(users, unix_ms()).map_err(|error| to_status(&error))?;
        let quotas = quotas
            .map(|declared| quota_limits(declared.quotas))
            .transpose()
            .map_err(|error| to_status(&error))?;
        let declaration = Declaration { users, quotas, prune, prune_count, force };
        respond(limit.write(self.node.users.apply_users(&declaration, dry_run, &by, limit.node)).await)
    }

    async fn list_audit_log(
        &self,
        _: Request<v1::ListAuditLogRequest>,
    ) -> RpcResult<v1::ListAuditLogResponse> {
        let entry = |entry: &Arc<AuditEntry>| v1::AuditEntry {
            at_unix_ms: entry.at,
            number: entry.number,
            user: entry.actor.name.clone(),
            token: entry.token_id(),
            address: entry.actor.address.clone(),
            change: entry.action.clone(),
        };
        let entries = self.node.view.metadata().map(|state| state.audit_log.iter().map(entry).collect());
        respond(entries.map(|entries| v1::ListAuditLogResponse { entries }))
    }
}

fn rules(texts: &[Bytes]) -> Result<Rules> {
    parse_rules(texts, Rule::parse_typed)
}

pub(super) fn parse_rules(texts: &[Bytes], parse: fn(&[u8]) -> Result<Rule, String>) -> Result<Rules> {
    check_size("the user has", texts.len(), RULES_PER_USER_MAX, "rules")?;
    let parse = |text: &Bytes| {
        check_size("the rule is", text.len(), RULES_BYTES_MAX, "bytes")?;
        let in_rule = |why| invalid(format!("rule {:?}: {why}", excerpt(&String::from_utf8_lossy(text))));
        parse(text).map_err(in_rule)
    };
    Ok(Rules(texts.iter().map(parse).collect::<Result<_>>()?))
}

pub(super) fn token_hash(hash: &[u8]) -> Result<TokenHash> {
    let wrong_size = |_| invalid(format!("the hash of the token is {} bytes; it must be 32", hash.len()));
    Ok(TokenHash::from_bytes(hash.try_into().map_err(wrong_size)?))
}

pub(super) fn quota_limits(quotas: Vec<v1::Quota>) -> Result<QuotaLimits> {
    let mut limits = QuotaLimits::new();
    for v1::Quota { prefix, limit_bytes } in quotas {
        if limits.contains_key(&prefix) {
            return Err(invalid(format!("the prefix {:?} has two quotas", excerpt(&prefix))));
        }
        limits.insert(prefix, limit_bytes);
    }
    Ok(limits)
}

fn declared_users(declared: Vec<v1::DeclaredUser>, now: u64) -> Result<Vec<User>> {
    let (mut users, mut names) = (Vec::new(), BTreeSet::new());
    for v1::DeclaredUser { name, rules: texts, token_hashes } in declared {
        let in_user = |error: Error| invalid(format!("user \"{}\": {}", excerpt(&name), error.message));
        if !names.insert(name.clone()) {
            return Err(in_user(invalid("it is declared twice")));
        }
        check_size("it has", token_hashes.len(), TOKENS_PER_USER_MAX, "tokens").map_err(in_user)?;
        let mut tokens: Vec<Token> = Vec::new();
        for hash in token_hashes {
            let token = new_token(v1::NewToken { hash, ttl_ms: 0 }, now).map_err(in_user)?;
            // Outside of a rotation, the files for the old and the new token may be the same.
            if !tokens.contains(&token) {
                tokens.push(token);
            }
        }
        users.push(User { rules: rules(&texts).map_err(in_user)?, name, tokens });
    }
    Ok(users)
}

fn new_token(token: v1::NewToken, now: u64) -> Result<Token> {
    let v1::NewToken { hash, ttl_ms } = token;
    let hash = token_hash(&hash)?;
    let expires_at = (ttl_ms > 0).then(|| now.saturating_add(ttl_ms));
    Ok(Token { hash, created_at: now, expires_at, is_declared: false })
}

fn user(user: &Arc<User>) -> v1::User {
    let token = |token: &Token| v1::Token {
        id: token.hash.id(),
        created_at_unix_ms: token.created_at,
        expires_at_unix_ms: token.expires_at.unwrap_or(0),
    };
    v1::User {
        name: user.name.clone(),
        rules: user.rules.0.iter().map(|rule| rule.typed_text().into()).collect(),
        tokens: user.tokens.iter().map(token).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_are_parsed_and_limited() {
        let parse = |texts: &[&str]| {
            let texts: Vec<Bytes> =
                texts.iter().map(|text| Bytes::copy_from_slice(text.as_bytes())).collect();
            rules(&texts).map(|Rules(rules)| rules.len()).map_err(|error| error.message)
        };
        assert_eq!(parse(&["read,write app/*", "monitor"]), Ok(2));
        let long = "x".repeat(RULES_BYTES_MAX + 1);
        for (texts, message) in [
            (&["raed app/*"][..], "rule \"raed app/*\": unknown action \"raed\""),
            (&[long.as_str()], "the rule is 2049 bytes; the limit is 2048"),
            (&["monitor"; RULES_PER_USER_MAX + 1], "the user has 33 rules; the limit is 32"),
        ] {
            let error = parse(texts).unwrap_err();
            assert!(error.starts_with(message), "{error}");
        }
    }

    #[test]
    fn tokens_need_a_complete_hash_and_may_expire() {
        let token = |bytes: usize, ttl_ms| {
            let hash = vec![7u8; bytes].into();
            new_token(v1::NewToken { hash, ttl_ms }, 1000).map(|token| token.expires_at)
        };
        assert_eq!(token(32, 0), Ok(None));
        assert_eq!(token(32, 60_000), Ok(Some(61_000)));
        assert_eq!(token(31, 0).unwrap_err().message, "the hash of the token is 31 bytes; it must be 32");
    }
}
