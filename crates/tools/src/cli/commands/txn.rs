//! Implements the command `txn`. Its operations have the syntax of the commands in a batch.

use bytes::Bytes;
use serde_json::{Value, json};

use super::data::{bytes, keys, record_json, record_line};
use super::write;
use crate::cli::Session;
use crate::cli::args::{self, Command, Delete, Get};
use crate::cli::batch::line::{Line, next_word, parse, split};
use crate::terminal::text::escape;
use crate::terminal::{Fault, Format, Outcome};
use rushkv_client::error::{Error, Reason};
use rushkv_client::{Condition, Keys, Op, OpResult, Txn, TxnOutcome};
use rushkv_protocol::error::excerpt;
use rushkv_protocol::rpc::HAS_HINT;

pub(in crate::cli) async fn run(session: &mut Session, args: args::Txn) -> Outcome {
    let ops = |texts: &[String]| texts.iter().map(|text| operation(text)).collect::<Result<_, _>>();
    let conditions = args.conditions.iter().map(|text| condition(text)).collect::<Result<_, _>>()?;
    let txn = Txn { conditions, then: ops(&args.then)?, otherwise: ops(&args.otherwise)? };
    let TxnOutcome { succeeded, failed_condition, revision, results, .. } =
        session.client.txn(txn.clone()).await.map_err(|error| match error.reason {
            Reason::PreconditionFailed => Fault::Operation(error),
            _ => error.into(),
        })?;
    let printer = &mut session.printer;
    let results = results.as_ref().map(|results| txn.branch(succeeded).iter().zip(results));
    let is_lost = results.is_none() && txn.then.iter().any(returns_data);
    let printed = if printer.format() == Format::Json {
        let results = results.map(|results| results.map(to_json).collect::<Value>());
        let mut object = json!({"succeeded": succeeded, "revision": revision, "results": results});
        if let Some(position) = failed_condition {
            object["failed_condition"] = position.into();
        }
        printer.json(&object)
    } else {
        if let Some(text) = failed_condition.and_then(|position| args.conditions.get(position)) {
            printer.message(&format!("the condition {:?} does not hold", excerpt(text)));
        }
        results.into_iter().flatten().flat_map(to_lines).try_for_each(|line| printer.line(&line))
    };
    match printed {
        Ok(()) | Err(Fault::Pipe) if !succeeded => Ok(Reason::PreconditionFailed.row().exit),
        // This exit code tells scripts not to repeat a write.
        _ if succeeded && is_lost => {
            let message = "the transaction took effect, but its results were lost; don't repeat it";
            Err(Error::new(Reason::OutcomeUnknown, message).with(HAS_HINT, true).into())
        }
        printed => printed.map(|()| 0),
    }
}

fn returns_data(op: &Op) -> bool {
    !matches!(op, Op::Write(write) if !write.action.properties().reveals_value)
}

fn condition(text: &str) -> Result<Condition, Fault> {
    let invalid = || {
        Fault::Usage(format!(
            "invalid condition {:?}; write KEY exists or KEY value TEXT, or see txn --help",
            excerpt(text)
        ))
    };
    let (key, rest) = next_word(text.trim())?.ok_or_else(invalid)?;
    let (test, rest) = next_word(rest)?.ok_or_else(invalid)?;
    let (key, number) = (Bytes::from(key), |text: &str| text.trim().parse::<u64>().map_err(|_| invalid()));
    Ok(match (&*test.replace('_', "-"), rest) {
        ("exists", "") => Condition::Exists(key),
        ("absent", "") => Condition::Absent(key),
        ("value", value)
            if ["= ", "== ", "!= ", "< ", "<= ", "> ", ">= "].iter().any(|it| value.starts_with(it)) =>
        {
            let hint = "write KEY value TEXT, or read the key and write KEY etag ETAG";
            return Err(Fault::Usage(format!(
                "{:?}: a condition only tests equality; {hint}",
                excerpt(text)
            )));
        }
        // As in a put, the value is the rest, including quotes.
        ("value", value) => Condition::Value(key, value.to_string().into()),
        ("version", version) => Condition::Version(key, number(version)?),
        ("create-revision", revision) => Condition::CreateRevision(key, number(revision)?),
        ("mod-revision", revision) => Condition::ModRevision(key, number(revision)?),
        ("empty", "") => Condition::Unchanged { keys: Keys::prefix(key), count: 0, revision: 0 },
        ("unchanged", numbers) => {
            let (count, revision) = numbers.split_once(' ').ok_or_else(invalid)?;
            Condition::Unchanged {
                keys: Keys::prefix(key),
                count: number(count)?,
                revision: number(revision)?,
            }
        }
        ("etag", etag) => Condition::Etag(key, etag.parse()?),
        _ => return Err(invalid()),
    })
}

fn operation(text: &str) -> Result<Op, Fault> {
    let invalid = || {
        Fault::Usage(format!(
            "a transaction can't run {:?}; use put, get, delete, touch, persist, incr or scan, without stdin, \
             --stale, --snapshot, --touch, --print0 and delete --prefix",
            excerpt(text)
        ))
    };
    let named = |problem: &str| Fault::Usage(format!("operation {:?}: {problem}", excerpt(text)));
    if split(text).len() > 1 {
        return Err(named(r#"repeat --then or --else for each operation, or write put --value "a;b" KEY"#));
    }
    let Some(Line::Run(command)) = parse(text).map_err(|fault| named(&fault.to_string()))? else {
        return Err(invalid());
    };
    Ok(match *command {
        _ if command.reads_stdin() => return Err(invalid()),
        Command::Get(Get { key, stale: false, touch: None, snapshot: None }) => Op::Get(bytes(key)),
        Command::Put(_)
        | Command::Delete(Delete { key: Some(_), .. })
        | Command::Touch(_)
        | Command::Persist(_)
        | Command::Incr(_) => write::of_command(*command)?.into(),
        Command::Scan(it) if !it.stale && !it.print0 && it.snapshot.is_none() => Op::Scan {
            keys: keys(it.prefix.or(it.positional), it.start, it.end),
            limit: it.limit.map_or(0, |limit| limit.try_into().unwrap_or(u32::MAX)),
            keys_only: it.keys_only,
            reverse: it.reverse,
        },
        _ => return Err(invalid()),
    })
}

fn to_lines((op, result): (&Op, &OpResult)) -> Vec<String> {
    let keys_only = matches!(op, Op::Scan { keys_only: true, .. });
    match result {
        OpResult::Write(outcome) => vec![write::to_line(outcome).unwrap_or_default()],
        OpResult::Get(Some(record)) => vec![escape(&record.value)],
        OpResult::Scan(records) => records.iter().map(|record| record_line(record, keys_only)).collect(),
        // The key does not exist.
        _ => vec![String::new()],
    }
}

fn to_json((op, result): (&Op, &OpResult)) -> Value {
    let keys_only = matches!(op, Op::Scan { keys_only: true, .. });
    match (op, result) {
        (Op::Write(op), OpResult::Write(outcome)) => write::to_json(&op.key, outcome),
        (_, OpResult::Get(Some(record))) => record_json(record, false, false),
        (_, OpResult::Scan(records)) => records.iter().map(|it| record_json(it, keys_only, false)).collect(),
        _ => Value::Null,
    }
}
