//! Entry point of `rushkv-cli`; see `rushkv_tools::cli`.

use std::process::ExitCode;

fn main() -> ExitCode {
    rushkv_tools::cli::main()
}
