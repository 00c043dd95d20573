//! Runs `ip`, `bridge` and `nft`.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::find_program;

pub(super) const IP: &str = "ip";
pub(super) const BRIDGE: &str = "bridge";
pub(super) const NFT: &str = "nft";

/// Looks in the system's directories first. In a shim's child, `PATH` may be the task's.
pub(super) fn find(tool: &str) -> Option<PathBuf> {
    let mut usual = ["/usr/sbin", "/sbin", "/usr/bin"].into_iter().map(|dir| Path::new(dir).join(tool));
    usual.find(|path| path.is_file()).or_else(|| find_program(tool))
}

pub(super) fn run(tool: &str, arguments: &[&str], input: &str) -> io::Result<Vec<u8>> {
    let mut command = Command::new(find(tool).ok_or_else(|| io::Error::other(format!("{tool} is not installed")))?);
    command.args(arguments).env_clear().stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn()?;
    // These tools read their whole input, or exit at the first error, which they then explain.
    let _ = child.stdin.take().map(|mut stdin| stdin.write_all(input.as_bytes()));
    let ended = child.wait_with_output()?;
    if ended.status.success() {
        return Ok(ended.stdout);
    }
    let said = String::from_utf8_lossy(&ended.stderr);
    let number = said.rsplit_once("Command failed -:").and_then(|(_, number)| number.trim().parse::<usize>().ok());
    let line = number.and_then(|number| input.lines().nth(number.checked_sub(1)?));
    let what = line.map_or_else(|| arguments.join(" "), String::from);
    Err(io::Error::other(format!("{} ({tool} {what})", said.lines().next().unwrap_or("it failed"))))
}

/// Executes commands of `ip` or `bridge`, up to the first that fails.
pub(super) fn batch(tool: &str, commands: &[String]) -> io::Result<()> {
    if commands.is_empty() { Ok(()) } else { run(tool, &["-batch", "-"], &(commands.join("\n") + "\n")).map(drop) }
}

pub(super) fn list(tool: &str, what: &[&str]) -> io::Result<Vec<Value>> {
    Ok(serde_json::from_slice(&run(tool, &[&["-json"], what].concat(), "")?)?)
}
