//! Runs the tools in tests and captures their output.

use std::io::Write;
use std::sync::Arc;

use parking_lot::Mutex;

use super::Printer;

/// The output and the exit code of a tool.
#[derive(Debug)]
pub(crate) struct ToolOutput {
    pub(crate) out: Vec<u8>,
    pub(crate) err: String,
    pub(crate) exit: u8,
}

impl ToolOutput {
    pub(crate) fn text(&self) -> String {
        String::from_utf8(self.out.clone()).unwrap()
    }
}

#[derive(Clone, Default)]
pub(crate) struct Sink(pub(crate) Arc<Mutex<Vec<u8>>>);

impl Write for Sink {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Runs `program` with the given arguments against the server at `address`.
pub(crate) async fn run_program(
    program: fn(Vec<std::ffi::OsString>, Printer) -> u8,
    address: &str,
    arguments: &[&str],
) -> ToolOutput {
    let mut args: Vec<std::ffi::OsString> = vec!["program".into(), format!("-server={address}").into()];
    args.extend(arguments.iter().map(Into::into));
    let (out, err) = (Sink::default(), Sink::default());
    let printer = Printer::to(Box::new(out.clone()), Box::new(err.clone()));
    let exit = tokio::task::spawn_blocking(move || program(args, printer)).await.unwrap();
    let (out, err) = (out.0.lock().clone(), err.0.lock().clone());
    ToolOutput { out, err: String::from_utf8(err).unwrap().replace(address, "SERVER"), exit }
}
