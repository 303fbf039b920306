//! Implements `delete --prefix`. The deletion begins before the keys are counted and confirmed, so it takes no key that the
//! count has not included.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use indicatif::ProgressBar;
use serde_json::json;

use super::overview::{count_with_progress, keys};
use crate::cli::{Session, hints};
use crate::terminal::signals::Listener;
use crate::terminal::text::escape;
use crate::terminal::{Fault, Format, Outcome};
use rushkv_client::error::{Error, Reason};
use rushkv_client::{Deletion, Keys};
use rushkv_protocol::rpc::HAS_HINT;

pub(in crate::cli) fn parse_token(text: &str) -> Result<Bytes, &'static str> {
    let token = URL_SAFE_NO_PAD.decode(text.trim()).ok().filter(|token| !token.is_empty());
    token.map(Bytes::from).ok_or("pass the whole token that the interrupted deletion has printed")
}

pub(in crate::cli) async fn run(
    session: &mut Session,
    prefix: Bytes,
    is_confirmed: bool,
    token: Option<Bytes>,
) -> Outcome {
    if prefix.is_empty() {
        return Err(Fault::Usage("the prefix is empty, which would delete all keys".into()));
    }
    let range = Keys::prefix(prefix.clone());
    let is_resumed = token.is_some();
    let mut deletion = match token {
        Some(token) => session.client.resume_deletion(range.clone(), token),
        None => session.client.begin_deletion(range.clone()).await?,
    };
    let mut total = None;
    if !is_confirmed && !is_resumed {
        let count = *total.insert(count_with_progress(session, range.clone()).await?.keys);
        if count > 0 {
            confirm(session, &format!("{} with prefix {}", keys(count), escape(&prefix)))?;
        }
    }

    let bar = session.printer.bar(total, "{pos}/{len} keys", "{pos} keys deleted");
    let result = if total == Some(0) { Ok(()) } else { finish(&mut deletion, &bar).await };
    bar.finish_and_clear();
    if let (true, 0, Err(Fault::Call(Error { reason: Reason::InvalidArgument, .. }))) =
        (is_resumed, deletion.deleted(), &result)
    {
        let prefix = escape(&prefix);
        return Err(Fault::Usage(format!(
            "the token of --resume is not from a deletion of the prefix {prefix} in this cluster; check both; no key was deleted"
        )));
    }
    let is_resumable =
        matches!(&result, Err(Fault::Local(_) | Fault::Call(Error { reason: Reason::OutcomeUnknown, .. })));
    let token = is_resumable.then(|| URL_SAFE_NO_PAD.encode(deletion.token()));
    let kept = match result {
        Ok(()) => count_with_progress(session, range).await.map(|count| count.keys),
        // The usual hint is for single keys.
        Err(Fault::Call(error)) if is_resumable => Err(error.with(HAS_HINT, true).into()),
        Err(fault) => Err(fault),
    };
    report(session, deletion.deleted(), matches!(kept, Ok(0)), token)?;
    match kept? {
        0 if deletion.deleted() == 0 => hints::after_no_match(Some(&prefix), &mut session.printer),
        0 => {}
        kept => {
            let message = format!(
                "{} not deleted because of concurrent writes; to delete newer keys, too, run the command again without --resume",
                keys(kept)
            );
            return Err(Error::new(Reason::PreconditionFailed, message).with("kept", kept).into());
        }
    }
    Ok(0)
}

/// Asks for confirmation on a terminal. Batches and scripts need `--yes` instead.
fn confirm(session: &mut Session, what: &str) -> Result<(), Fault> {
    let answer = if session.is_batch { None } else { session.printer.confirm(&format!("Delete {what}?"))? };
    match answer {
        None => Err(Fault::Usage(format!("this deletes {what}; confirm with --yes"))),
        Some(true) => Ok(()),
        Some(false) => Err(Fault::Local("not confirmed; no key was deleted".into())),
    }
}

/// Makes all steps, unless a signal arrives.
async fn finish(deletion: &mut Deletion, bar: &ProgressBar) -> Result<(), Fault> {
    let mut interrupts = Listener::interrupts();
    while !deletion.is_complete() {
        tokio::select! {
            step = deletion.step() => step?,
            _ = interrupts.next() => return Err(Fault::Local("interrupted; the cluster stops deleting within a second".into())),
        }
        bar.set_position(deletion.deleted());
    }
    Ok(())
}

/// `token` continues a deletion that was interrupted. It may have deleted further keys.
fn report(
    session: &mut Session,
    deleted: u64,
    is_complete: bool,
    token: Option<String>,
) -> Result<(), Fault> {
    let printer = &mut session.printer;
    if printer.format() == Format::Json {
        let mut object = json!({ "deleted": deleted, "complete": is_complete });
        if let Some(token) = token {
            object["resume"] = token.into();
        }
        return printer.json(&object);
    }
    let Some(token) = token else { return printer.line(&format!("{} deleted", keys(deleted))) };
    printer.line(&format!("{} deleted, and possibly more", keys(deleted)))?;
    printer.flush()?;
    printer.message(&format!(
        "to continue, and keep the keys that were written since the start, add --resume {token}"
    ));
    Ok(())
}
