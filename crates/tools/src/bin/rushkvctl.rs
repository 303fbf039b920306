//! Entry point of `rushkvctl`; see `rushkv_tools::ctl`.

use std::process::ExitCode;

fn main() -> ExitCode {
    rushkv_tools::ctl::main()
}
