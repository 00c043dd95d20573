//! Password prompts.

use std::io::Write as _;

use super::stderr;

/// Reads one secret line from standard input. On a terminal, prompts with `asks` and disables echo.
///
/// # Errors
/// An I/O error.
pub fn read_secret(asks: &str) -> std::io::Result<String> {
    use std::io::{IsTerminal, stdin};

    use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};
    let mut line = String::new();
    if !stdin().is_terminal() {
        stdin().read_line(&mut line)?;
    } else {
        let _ = stderr::Stderr.write_all(asks.as_bytes());
        let shown = tcgetattr(stdin())?;
        let mut hidden = shown.clone();
        hidden.local_flags.remove(LocalFlags::ECHO);
        tcsetattr(stdin(), SetArg::TCSANOW, &hidden)?;
        let read = stdin().read_line(&mut line);
        tcsetattr(stdin(), SetArg::TCSANOW, &shown)?;
        stderr::tell(format_args!(""));
        read?;
    }
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}
