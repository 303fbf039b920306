//! Tests that every engine has to pass, and those of the data directory.

mod conformance;
mod data_dir;
mod properties;
