//! The internal commands for which a node or a shim executes this program. They bypass the main parser.

/// Runs the command line if it is one of these commands, and returns the exit status.
pub fn run() -> Option<i32> {
    if std::env::args_os().nth(1)? == "shim-render" {
        return Some(cairn_drivers::render::serve().is_err().into());
    }
    #[cfg(target_os = "linux")]
    return cairn_drivers::shim::command::run();
    #[cfg(not(target_os = "linux"))]
    None
}
