//! Parses commands in text form, and runs them concurrently.

pub(super) mod concurrent;
pub(super) mod line;
