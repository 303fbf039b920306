//! Counts the records of a batch while they are being read. Each partition can return a whole message, and its records
//! wait for those of the slowest one, so counting only the response would be too late.

use std::sync::Arc;

use crate::error::Result;

pub trait ReadBudget: Send + Sync {
    /// Fails if the call has no room for this many more bytes of records.
    fn check_room(&self, bytes: usize) -> Result<()>;

    /// Like [`ReadBudget::check_room`], but also counts the bytes. A budget for a single record doesn't have to.
    fn charge(&self, bytes: usize) -> Result<()> {
        self.check_room(bytes)
    }
}

tokio::task_local! {
    static BUDGET: Arc<dyn ReadBudget>;
}

/// Runs a call whose records count towards `budget`.
pub fn within_budget<F: Future>(budget: Arc<dyn ReadBudget>, call: F) -> impl Future<Output = F::Output> {
    BUDGET.scope(budget, call)
}

/// Returns a function that charges the budget of the current call, if it has one. It can be used on other threads.
pub(crate) fn current() -> impl Fn(usize) -> Result<()> + Send {
    let budget = BUDGET.try_with(Arc::clone).ok();
    move |bytes| budget.as_ref().map_or(Ok(()), |budget| budget.charge(bytes))
}

/// Checks the budget of the current call, if it has one, without charging it.
pub(crate) fn check_room(bytes: usize) -> Result<()> {
    BUDGET.try_with(|budget| budget.check_room(bytes)).unwrap_or(Ok(()))
}
