//! Implements `rushkvctl cluster settings`.

use crate::terminal::table::column;
use crate::terminal::{Cell, Outcome, Printer};
use rushkv_client::Client;
use rushkv_client::error::{Error, Reason};
use rushkv_protocol::removed;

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
