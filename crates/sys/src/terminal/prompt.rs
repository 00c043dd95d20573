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

/// Prompts for one secret line at a terminal. Returns `None` if several were pasted, and discards them, so that the
/// shell does not run the rest.
///
/// # Errors
/// An I/O error.
pub fn read_secret_line(asks: &str) -> std::io::Result<Option<String>> {
    use std::io::{Read as _, stdin};

    use nix::sys::termios::{LocalFlags, SetArg, SpecialCharacterIndices, tcgetattr, tcsetattr};
    let line = read_secret(asks)?;
    let usual = tcgetattr(stdin())?;
    let mut brief = usual.clone();
    // A read then ends after a tenth of a second without input.
    brief.local_flags.remove(LocalFlags::ECHO | LocalFlags::ICANON);
    brief.control_chars[SpecialCharacterIndices::VMIN as usize] = 0;
    brief.control_chars[SpecialCharacterIndices::VTIME as usize] = 1;
    tcsetattr(stdin(), SetArg::TCSANOW, &brief)?;
    let mut rest = Vec::new();
    let read = stdin().take(1 << 20).read_to_end(&mut rest);
    tcsetattr(stdin(), SetArg::TCSANOW, &usual)?;
    read.map(|_| rest.trim_ascii().is_empty().then_some(line))
}
