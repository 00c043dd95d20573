//! Gives ssh a key and known hosts from variables, for a repository of the kind `sftp:`.
//!
//! ssh looks for both in the home directory that the user database names, and the users of tasks have none. restic 0.14
//! cannot add arguments to ssh, so this replaces the whole command.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::Path;

use cairn_model::rules::backup::{SSH_HOSTS_VARIABLE, SSH_KEY_VARIABLE};

/// Writes the files into restic's working directory, for the owner of that. Returns the options with which restic uses them.
///
/// # Errors
/// The address has no valid host, or a file cannot be written.
pub fn prepare(dir: &Path, address: &str, variable: &dyn Fn(&str) -> Option<String>) -> io::Result<Vec<String>> {
    let Some(location) = address.strip_prefix("sftp:") else { return Ok(Vec::new()) };
    let mut options = Vec::new();
    if let Some(key) = variable(SSH_KEY_VARIABLE) {
        write(dir, "ssh-key", &key)?;
        options.push("-o IdentitiesOnly=yes -i ssh-key");
    }
    if let Some(hosts) = variable(SSH_HOSTS_VARIABLE) {
        write(dir, "ssh-known-hosts", &hosts)?;
        options.push("-o UserKnownHostsFile=ssh-known-hosts");
    }
    if options.is_empty() {
        return Ok(Vec::new());
    }
    let invalid = || io::Error::other("the address has no valid user, host or port; write sftp:USER@HOST:/PATH");
    let destination = destination(location).ok_or_else(invalid)?;
    Ok(vec![format!("--option=sftp.command=ssh -o BatchMode=yes {} {destination} -s sftp", options.join(" "))])
}

/// ssh refuses a key without its last line end, which a shell's `$(cat key)` drops, and one with those of Windows.
fn write(dir: &Path, name: &str, text: &str) -> io::Result<()> {
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(dir.join(name))?;
    let owner = fs::metadata(dir)?;
    fchown(&file, Some(owner.uid()), Some(owner.gid()))?;
    writeln!(file, "{}", text.trim_start_matches('\u{feff}').replace("\r\n", "\n").trim())
}

/// The arguments of ssh for `//USER@HOST:PORT/PATH` or `USER@HOST:PATH`, as restic's `sftp/config.go` reads those.
fn destination(location: &str) -> Option<String> {
    let (login, has_port) = match location.strip_prefix("//") {
        Some(url) => (url.split_once('/')?.0, true),
        None => (location.split_once(':')?.0, false),
    };
    let (user, mut host) = login.rsplit_once('@').unwrap_or(("", login));
    let mut words = Vec::new();
    if has_port
        && let Some((name, port)) = host.rsplit_once(':')
        && !port.ends_with(']')
    {
        words.extend(["-p", port]);
        host = name;
    }
    if let Some(user) = user.split(':').next().filter(|user| !user.is_empty()) {
        words.extend(["-l", user]);
    }
    words.push(host.trim_start_matches('[').trim_end_matches(']'));
    // restic splits the command at spaces and commas, and ssh takes a leading dash for an option.
    let is_plain = |word: &str| {
        let has_plain_letters = word.chars().all(|it| it.is_alphanumeric() || "-_.@:+%".contains(it));
        has_plain_letters && !word.is_empty() && !word.starts_with('-')
    };
    words.iter().all(|word| ["-p", "-l"].contains(word) || is_plain(word)).then(|| words.join(" "))
}

#[cfg(test)]
mod tests {
    #[test]
    fn both_forms_of_an_address_give_their_user_host_and_port() {
        for (location, words) in [
            ("ann@nas:/backups", Some("-l ann nas")),
            ("nas:backups", Some("nas")),
            ("ann@corp@nas:/a@b", Some("-l ann@corp nas")),
            ("//ann@nas:23//backups", Some("-p 23 -l ann nas")),
            ("//ann@[::1]:2222/backups", Some("-p 2222 -l ann ::1")),
            ("//[::1]/backups", Some("::1")),
            ("-oProxyCommand=x:/backups", None),
            ("ann smith@nas:/backups", None),
            ("nas", None),
        ] {
            assert_eq!(super::destination(location).as_deref(), words, "{location}");
        }
    }
}
