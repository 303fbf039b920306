//! The differences of a development build: it reports that it is slow, and tests can speed up its background loops.

pub use rushkv_base::dev_build::pause;

/// Whether the program was compiled without optimisation. `build.rs` sets the variable.
pub const IS_UNOPTIMISED: bool = matches!(env!("OPT_LEVEL").as_bytes(), b"0");
