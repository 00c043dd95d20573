//! The address of a repository, as restic's `--repo` takes it.
//!
//! ```text
//!   rest:https://backups:sesame@example.org/db               has a password, and is shown with *** in its place
//!   rest:https://backups:{secret:rest}@example.org/db        is filled in on the worker, and is shown as it is
//! ```

use std::ops::Range;

use crate::error::Reject;
use crate::limits::REPOSITORY_BYTES_MAX;
use crate::proto::v1::{BackupPolicy, Secret};
use crate::rules::backup::repository_hash;
use crate::rules::invalid;
use crate::rules::secret::{Part, SECRET_OPEN, parts_with_secrets};

/// The variable in which a worker gets an address that has placeholders, once they are filled in.
pub const VARIABLE: &str = "BACKUP_ADDRESS";
/// What is shown in place of a password.
pub const MASK: &str = "***";
/// How an address begins, unless it is an absolute path.
const BACKENDS: [&str; 9] = ["s3:", "sftp:", "rest:", "b2:", "azure:", "gs:", "swift:", "rclone:", "local:/"];
const KEY_OPEN: &str = "{key:";

/// Checks the address in a job's policy. A relative path would lie in a directory that is deleted with its task.
pub fn check(field: &str, address: &str) -> Result<(), Reject> {
    check_length(field, address)?;
    let parts = parts_with_secrets(address);
    let is_malformed = |part: &Part<'_>| matches!(part, Part::Text(text) if has_opening(text));
    if parts.iter().any(is_malformed) {
        return invalid(field, "a placeholder is not closed, or has no valid name; write \"{secret:NAME}\"".into());
    }
    // The worker checks such an address once it is filled in.
    let begins_with_placeholder = parts.len() > 1 && parts[0] == Part::Text("");
    if begins_with_placeholder && !address.contains(char::is_control) {
        return Ok(());
    }
    check_form(field, address, &redacted(address))
}

/// Checks an address in which nothing will be filled in.
pub fn check_filled(field: &str, address: &str) -> Result<(), Reject> {
    check_length(field, address)?;
    if has_opening(address) {
        return invalid(field, "only the address in a job's file takes secrets and keys".into());
    }
    check_form(field, address, &redacted(address))
}

/// The rule of format 9, whose texts must not change.
pub(crate) fn check_in_format_9(field: &str, address: &str) -> Result<(), Reject> {
    check_length(field, address)?;
    if has_opening(address) {
        return invalid(field, "it takes no secrets or keys; give restic its credentials as variables".into());
    }
    check_form(field, address, address)
}

fn check_length(field: &str, address: &str) -> Result<(), Reject> {
    if address.len() > REPOSITORY_BYTES_MAX {
        return invalid(field, format!("{} bytes; at most {REPOSITORY_BYTES_MAX}", address.len()));
    }
    Ok(())
}

fn check_form(field: &str, address: &str, shown: &str) -> Result<(), Reject> {
    let is_known = address.starts_with('/') || BACKENDS.iter().any(|start| address.starts_with(start));
    if !is_known || address.contains(char::is_control) || address.ends_with(' ') {
        let examples = "\"s3:https://HOST/BUCKET\", \"sftp:USER@HOST:/PATH\" or an absolute path";
        return invalid(field, format!("{shown:?}; write a repository of restic, such as {examples}"));
    }
    Ok(())
}

fn has_opening(text: &str) -> bool {
    text.contains(SECRET_OPEN) || text.contains(KEY_OPEN)
}

/// Whether an address is a directory of the machine that uses it.
pub fn is_path(address: &str) -> bool {
    address.starts_with('/') || address.starts_with("local:")
}

/// Whether an address refers to secrets or keys.
pub fn has_placeholders(address: &str) -> bool {
    parts_with_secrets(address).iter().any(|part| !matches!(part, Part::Text(_)))
}

/// The entries from which a worker composes [`VARIABLE`].
pub fn secrets(address: &str) -> Vec<Secret> {
    let mut secrets = Vec::new();
    for part in parts_with_secrets(address) {
        let entry = Secret { variable: VARIABLE.into(), text: address.into(), ..Secret::default() };
        let entry = match part {
            Part::Text(_) => continue,
            Part::Key(key) => Secret { key: key.into(), ..entry },
            Part::Secret(name) => Secret { name: name.into(), ..entry },
        };
        if !secrets.contains(&entry) {
            secrets.push(entry);
        }
    }
    secrets
}

/// Where the password of `SCHEME://USER:PASSWORD@HOST` is. It ends at the last `@`, because people do not encode theirs.
pub fn password_range(address: &str) -> Option<Range<usize>> {
    if is_path(address) {
        return None;
    }
    // The name in a placeholder may have colons and slashes.
    let mut plain = address.to_owned();
    for opening in [SECRET_OPEN, KEY_OPEN] {
        while let Some(start) = plain.find(opening)
            && let Some(length) = plain[start..].find('}')
        {
            plain.replace_range(start..=start + length, &"x".repeat(length + 1));
        }
    }
    let authority = plain.find("://")? + "://".len();
    let end = plain.rfind('@').filter(|end| *end >= authority)?;
    let (user, password) = plain[authority..end].split_once(':')?;
    // In `https://host:8000/a@b`, the `@` belongs to the path.
    let is_port = password.split_once('/').is_some_and(|(port, _)| port.parse::<u16>().is_ok());
    if user.contains(['/', '[']) || is_port || password.is_empty() {
        return None;
    }
    Some(end - password.len()..end)
}

/// Where an address has text that must not be shown.
fn secret_range(address: &str) -> Option<Range<usize>> {
    let range = match address.strip_prefix("rclone:") {
        // A connection string of rclone has its credentials as options: `rclone::s3,secret_access_key=…:bucket`.
        Some(_) if address.contains('=') || address.contains(MASK) => address.find(',')? + 1..address.rfind(':')?,
        Some(_) | None => password_range(address)?,
    };
    let is_literal = |part: &Part<'_>| matches!(part, Part::Text(text) if !text.is_empty());
    if parts_with_secrets(address.get(range.clone())?).iter().any(is_literal) { Some(range) } else { None }
}

/// The address as it may be shown.
pub fn redacted(address: &str) -> String {
    let mut shown = address.to_owned();
    if let Some(range) = secret_range(address) {
        shown.replace_range(range, MASK);
    }
    shown
}

/// Hides the password in a policy's address.
pub fn redact(policy: &mut BackupPolicy) {
    policy.repository = redacted(&policy.repository);
}

/// Whether an address has [`MASK`] in place of its password.
pub fn is_redacted(address: &str) -> bool {
    secret_range(address).is_some_and(|range| address[range] == *MASK)
}

/// What names the same place whatever the password is, and however it is given.
pub fn place(address: &str) -> String {
    let mut place = address.to_owned();
    if let Some(range) = password_range(address) {
        place.replace_range(range, MASK);
    }
    place.trim_start_matches("local:").trim_end_matches('/').to_owned()
}

/// `Repository.key`, which is a stored format. For an address without a password or `local:`, it is the hash that format 9 has recorded.
pub fn key(job: &str, address: &str) -> u64 {
    repository_hash(job, &place(address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_passwords_are_hidden() {
        for (address, shown) in [
            ("rest:http://ann:sesame@host:8000/db/", "rest:http://ann:***@host:8000/db/"),
            ("rest:https://ann:p@ss/w:rd#é@host/db", "rest:https://ann:***@host/db"),
            ("rest:https://{secret:user}:sesame@host", "rest:https://{secret:user}:***@host"),
            ("rest:https://ann:x{secret:a}@host", "rest:https://ann:***@host"),
            ("https://ann:sesame@host", "https://ann:***@host"),
            ("rclone::s3,secret_access_key=sesame:bucket", "rclone::s3,***:bucket"),
        ] {
            assert_eq!(redacted(address), shown);
            assert!(is_redacted(shown) && !is_redacted(address), "{address}");
        }
        for address in [
            "rest:https://ann:{secret:a}@host/db",
            "rest:https://ann:{key:/a:b}@host/db",
            "rest:http://host:8000/ann@example.org",
            "rest:http://[::1]:8000/a@b",
            "sftp://ann@host:22//backups",
            "sftp:ann@host:/backups",
            "/mnt/a://b:c@d",
            "rclone:remote:a=b,c",
        ] {
            assert_eq!(redacted(address), address);
        }
    }

    #[test]
    fn a_new_password_names_the_same_repository() {
        let same =
            ["rest:http://ann:old@host/db", "rest:http://ann:new@host/db/", "rest:http://ann:{secret:a}@host/db"];
        assert_eq!(same.map(|address| key("db", address)), [key("web", same[0]); 3]);
        assert_eq!(key("db", "local:/nas/db"), key("db", "/nas/db/"));
        assert_ne!(key("db", same[0]), key("shop:db", same[0]));
        assert_ne!(key("db", same[0]), key("db", "rest:http://ann:old@host/web"));
        assert_eq!(key("db", "s3:host/bucket/"), repository_hash("db", "s3:host/bucket"));
    }

    #[test]
    fn a_refusal_shows_no_password() {
        for address in ["{secret:to}", "s3:{key:/bucket}", "rest:http://ann:{secret:a}@host"] {
            assert_eq!(check("to", address), Ok(()));
            assert!(check_in_format_9("to", address).is_err() && check_filled("to", address).is_err());
        }
        for address in ["http://ann:sesame@host", "rest:http://ann:sesame{secret:@host", "rest:http://ann:sesame@h\n"] {
            assert!(!check("to", address).unwrap_err().to_string().contains("sesame"), "{address}");
        }
    }
}
