//! Decides who may make which call, based on the actions that a user's rules allow and the right that each method
//! requires.
//!
//! This module does not depend on tokens or connections, so the metadata group can store rules, and the simulation can
//! run this code unchanged.

mod methods;
mod rules;

pub use methods::{Effect, Lifetime, METHODS, Method, Pool, Right, Size, method};
pub use rules::{Action, Rule, Rules, range_prefix};
