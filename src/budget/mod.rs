//! The limits on what a call can occupy.

pub mod allowance;
pub mod current_user;
pub mod deadline;
pub mod fair_share;
pub mod forward_limit;
pub mod read_budget;
pub mod refusal_log;
pub mod work;
