//! What a panic prints. That of a simulated node is a finding, which its seed reports.

use std::sync::Mutex;

/// The exit status of a program that SIGPIPE has ended.
const BROKEN_PIPE: i32 = 141;

static LAST_IN_A_RUN: Mutex<Option<String>> = Mutex::new(None);

/// Silences the panics of runs, and reports those of the program itself.
pub fn install_hook() {
    std::panic::set_hook(Box::new(|panic| {
        let message = panic.payload_as_str().unwrap_or_default();
        let location = panic.location().map(ToString::to_string).unwrap_or_default();
        if message.starts_with("failed printing to") && message.contains("Broken pipe") {
            cairn::os::exit(BROKEN_PIPE);
        }
        if std::thread::current().name().is_some_and(|name| name.starts_with("seed-")) {
            *LAST_IN_A_RUN.lock().unwrap_or_else(|poisoned| poisoned.into_inner()) = Some(location);
        } else {
            // `eprintln!` would panic again if standard error is what has failed.
            let line = format!("error: {message} ({location})\n");
            let _ = std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes());
        }
    }));
}

/// Says where a run has last panicked, if one has since the last call.
pub fn take_last() -> Option<String> {
    let location = LAST_IN_A_RUN.lock().unwrap_or_else(|poisoned| poisoned.into_inner()).take()?;
    Some(format!("the last panic was at {location}"))
}
