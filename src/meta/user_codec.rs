//! Encoding of users, their changes and the audit log. `docs/internals/formats/engine.md` describes the layout.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::{BufMut, BytesMut};
use rushkv_client::token::TokenHash;

use super::audit::{Actor, AuditEntry};
use super::codec::put_count;
use super::users::{Token, User, UserChange, Users};
use crate::access::{Rule, Rules};
use crate::codec::{Malformed, Reader, Writer as _};

const ADD: u8 = 1;
const SET_RULES: u8 = 2;
const REMOVE: u8 = 3;
const ADD_TOKEN: u8 = 4;
const REVOKE_TOKEN: u8 = 5;
const ADD_RULES: u8 = 6;

pub(super) fn put_users(out: &mut BytesMut, users: &Users) {
    out.put_u64_le(users.revision);
    put_count(out, users.by_name.len());
    for (name, user) in &users.by_name {
        out.write_bytes(name.as_bytes());
        put_rules(out, &user.rules);
        put_tokens(out, &user.tokens);
    }
}

pub(super) fn take_users(input: &mut Reader) -> Result<Users, Malformed> {
    let revision = input.u64()?;
    let mut by_name = BTreeMap::new();
    for _ in 0..input.u32()? {
        let (name, rules, tokens) = (input.string()?, take_rules(input)?, take_tokens(input)?);
        by_name.insert(name.clone(), Arc::new(User { name, rules, tokens }));
    }
    Ok(Users { revision, by_name })
}

pub(super) fn put_user_change(out: &mut BytesMut, change: &UserChange) {
    match change {
        UserChange::Add { rules, token } => {
            out.put_u8(ADD);
            put_rules(out, rules);
            put_tokens(out, token.as_slice());
        }
        UserChange::SetRules(rules) => {
            out.put_u8(SET_RULES);
            put_rules(out, rules);
        }
        UserChange::AddRules(rules) => {
            out.put_u8(ADD_RULES);
            put_rules(out, rules);
        }
        UserChange::Remove => out.put_u8(REMOVE),
        UserChange::AddToken { token, others_expire_at } => {
            out.put_u8(ADD_TOKEN);
            put_token(out, token);
            put_time(out, *others_expire_at);
        }
        UserChange::RevokeToken(hash) => {
            out.put_u8(REVOKE_TOKEN);
            out.write_bytes(hash.as_bytes());
        }
    }
}

pub(super) fn take_user_change(input: &mut Reader) -> Result<UserChange, Malformed> {
    Ok(match input.u8()? {
        ADD => {
            let (rules, mut tokens) = (take_rules(input)?, take_tokens(input)?);
            let token = tokens.pop();
            if !tokens.is_empty() {
                return Err(input.error("a new user has several tokens"));
            }
            UserChange::Add { rules, token }
        }
        SET_RULES => UserChange::SetRules(take_rules(input)?),
        ADD_RULES => UserChange::AddRules(take_rules(input)?),
        REMOVE => UserChange::Remove,
        ADD_TOKEN => UserChange::AddToken { token: take_token(input)?, others_expire_at: take_time(input)? },
        REVOKE_TOKEN => UserChange::RevokeToken(take_hash(input)?),
        other => return Err(input.error(format!("unknown user change {other}"))),
    })
}

pub(super) fn put_audit_log(out: &mut BytesMut, log: &VecDeque<Arc<AuditEntry>>) {
    put_count(out, log.len());
    for entry in log {
        put_audit_entry(out, entry);
    }
}

pub(super) fn take_audit_log(input: &mut Reader) -> Result<VecDeque<Arc<AuditEntry>>, Malformed> {
    (0..input.u32()?).map(|_| take_audit_entry(input).map(Arc::new)).collect()
}

pub(super) fn put_audit_entry(out: &mut BytesMut, entry: &AuditEntry) {
    out.put_u64_le(entry.number);
    out.put_u64_le(entry.at);
    out.write_bytes(entry.actor.name.as_bytes());
    put_count(out, entry.actor.token.iter().len());
    entry.actor.token.iter().for_each(|hash| out.write_bytes(hash.as_bytes()));
    out.write_bytes(entry.actor.address.as_bytes());
    out.write_bytes(entry.action.as_bytes());
}

pub(super) fn take_audit_entry(input: &mut Reader) -> Result<AuditEntry, Malformed> {
    let (number, at, name) = (input.u64()?, input.u64()?, input.string()?);
    let token = match input.u32()? {
        0 => None,
        1 => Some(take_hash(input)?),
        _ => return Err(input.error("an actor has several tokens")),
    };
    Ok(AuditEntry {
        number,
        at,
        actor: Actor { name, token, address: input.string()? },
        action: input.string()?,
    })
}

fn put_rules(out: &mut BytesMut, Rules(rules): &Rules) {
    put_count(out, rules.len());
    for rule in rules {
        out.write_bytes(&rule.text());
    }
}

fn take_rules(input: &mut Reader) -> Result<Rules, Malformed> {
    let mut rules = Vec::new();
    for _ in 0..input.u32()? {
        let text = input.bytes()?;
        rules.push(Rule::parse(&text).map_err(|why| input.error(why))?);
    }
    Ok(Rules(rules))
}

fn put_tokens(out: &mut BytesMut, tokens: &[Token]) {
    put_count(out, tokens.len());
    for token in tokens {
        put_token(out, token);
    }
}

fn take_tokens(input: &mut Reader) -> Result<Vec<Token>, Malformed> {
    (0..input.u32()?).map(|_| take_token(input)).collect()
}

fn put_token(out: &mut BytesMut, token: &Token) {
    out.write_bytes(token.hash.as_bytes());
    out.put_u64_le(token.created_at);
    put_time(out, token.expires_at);
}

fn take_token(input: &mut Reader) -> Result<Token, Malformed> {
    Ok(Token { hash: take_hash(input)?, created_at: input.u64()?, expires_at: take_time(input)? })
}

fn take_hash(input: &mut Reader) -> Result<TokenHash, Malformed> {
    let bytes = input.bytes()?;
    let hash =
        <[u8; 32]>::try_from(&bytes[..]).map_err(|_| input.error("the hash of a token has 32 bytes"))?;
    Ok(TokenHash::from_bytes(hash))
}

/// Encodes an expiry time.
fn put_time(out: &mut BytesMut, time: Option<u64>) {
    out.put_u64_le(time.unwrap_or(u64::MAX));
}

fn take_time(input: &mut Reader) -> Result<Option<u64>, Malformed> {
    Ok(Some(input.u64()?).filter(|time| *time < u64::MAX))
}
