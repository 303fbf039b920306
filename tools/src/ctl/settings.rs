//! Implements `rushkvctl cluster settings` and `set`.

use serde_json::json;

use super::assessment;
use crate::terminal::table::column;
use crate::terminal::{Cell, Fault, Format, Outcome, Printer};
use rushkv_client::error::{Error, Reason};
use rushkv_client::{Client, removed};

pub(super) async fn list(client: &Client, printer: &mut Printer) -> Outcome {
    let info = client.cluster_info().await?;
    if let Some(problem) = removed(&info) {
        return Err(Error::new(Reason::Unavailable, problem.message.clone()).into());
    }
    let rows: Vec<Vec<Cell>> =
        info.settings.into_iter().map(|setting| vec![setting.name.into(), setting.value.into()]).collect();
    printer.rows(&[column("SETTING", "setting"), column("VALUE", "value")], &rows)?;
    Ok(0)
}

/// Changes a setting. Requires `--yes` if the cluster would tolerate fewer failures.
pub(super) async fn set(
    (name, value): (String, String),
    yes: bool,
    client: &Client,
    printer: &mut Printer,
) -> Outcome {
    if let Ok(replicas) = value.parse::<u32>()
        && name == "replicas"
        && !yes
    {
        let info = client.cluster_info().await?;
        let tolerated = |replicas| assessment::tolerated_failures(replicas, info.node_count as usize);
        let (before, after) = (tolerated(info.replicas), tolerated(replicas));
        if after < before {
            return Err(Fault::Usage(format!(
                "with {name}={value}, the cluster tolerates the failure of {after} instead of {before} nodes; \
                 confirm with --yes"
            )));
        }
    }
    client.change_setting(&name, &value).await?;
    match printer.format() {
        Format::Json => printer.json(&json!({ "setting": name, "value": value }))?,
        Format::Table | Format::Plain => printer.line(&format!("{name} is now {value}"))?,
    }
    Ok(0)
}
