//! A server's access to the restic repository that has its backups. Each backup is a snapshot of one flat directory.

use std::fmt;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use cairn_model::io::restic::Result;
use cairn_model::rules::repository::address;

use super::restic::{ADDRESS_VARIABLE, Interrupt, Program, failure};

/// A repository, and how to get access to it.
#[derive(Clone)]
pub struct Repository {
    /// As restic's `--repo` takes it.
    pub address: String,
    /// A file with lines `NAME=VALUE` for restic. It is read for each procedure, so that credentials can change.
    pub env_file: Option<PathBuf>,
}

/// A debug bundle has this.
impl fmt::Debug for Repository {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let address = address::redacted(&self.address);
        f.debug_struct("Repository").field("address", &address).field("env_file", &self.env_file).finish()
    }
}

/// Stores the files in `dir` as one backup, and returns its short id.
///
/// # Errors
/// See [`Program::backup`].
pub fn store(restic: &Program<'_>, dir: &Path, host: &str, tags: &[String]) -> Result<String> {
    let arguments = ["--force", "--host", host, "--tag", &tags.join(","), "."];
    Ok(restic.backup(&arguments, Some(dir), &mut |_| Ok(()))?.id)
}

/// Passes each file of a backup to `each`, with its name, in the order of the names.
///
/// # Errors
/// See [`Program::dump`].
pub fn read(
    restic: &Program<'_>,
    id: &str,
    locks: bool,
    each: &mut dyn FnMut(&str, &mut dyn Read) -> io::Result<()>,
) -> Result<()> {
    restic.dump(id, "/", locks, &mut |pipe| {
        for member in tar::Archive::new(&mut *pipe).entries()? {
            let mut member = member?;
            let name = member.path()?.file_name().unwrap_or_default().display().to_string();
            each(&name, &mut member)?;
        }
        io::copy(pipe, &mut io::sink()).map(drop)
    })
}

impl Repository {
    /// The variables in the file.
    pub fn variables(&self) -> io::Result<Vec<(String, String)>> {
        let Some(path) = &self.env_file else { return Ok(Vec::new()) };
        let text = cairn_sys::read_text(path).map_err(|error| error.to_string());
        let variables = text
            .and_then(|text| parse_variables(&text))
            .map_err(|why| io::Error::other(format!("{}: {why}", path.display())))?;
        Ok(variables.into_iter().map(|it| (it.name, it.value)).collect())
    }

    /// Names the values in the file that a shell would read differently. An unreadable file is reported when it is used.
    pub fn warnings(&self) -> Vec<String> {
        let Some(path) = &self.env_file else { return Vec::new() };
        let text = cairn_sys::read_text(path).unwrap_or_default();
        let commented = parse_variables(&text).unwrap_or_default().into_iter().filter(Variable::may_have_comment);
        let warning = |Variable { name, .. }| {
            format!(
                "{}: the value of {name} includes its \" #\" and the rest of the line, which a shell would take for a comment. \
                 If a repository already has that value, put it in quotes; otherwise move the comment to a line of its own",
                path.display()
            )
        };
        commented.map(warning).collect()
    }

    /// The program for this repository, which prints its warnings. `cache` is a directory for it.
    ///
    /// # Errors
    /// The file of variables cannot be read.
    pub fn program(&self, cache: &Path) -> Result<Program<'static>> {
        let variables = self.variables().map_err(failure)?;
        let launch = move |words: &[String], address: &str| {
            let mut command = Command::new(&words[0]);
            command.args(&words[1..]).envs(variables.clone());
            command.env(ADDRESS_VARIABLE, address).env_remove("RESTIC_REPOSITORY_FILE");
            command
        };
        Ok(Program {
            address: self.address.clone(),
            cache: std::path::absolute(cache).map_err(failure)?.display().to_string(),
            options: Vec::new(),
            scratch: None,
            launch: Box::new(launch),
            say: Arc::new(|line| cairn_sys::terminal::stderr::tell(format_args!("{line}"))),
            publish: Box::new(|_| {}),
            is_recorded: Box::new(|_| true),
            interrupt: Interrupt::default(),
        })
    }
}

#[derive(Debug, PartialEq)]
struct Variable {
    name: String,
    value: String,
    is_quoted: bool,
}

impl Variable {
    fn may_have_comment(&self) -> bool {
        !self.is_quoted && (self.value.contains(" #") || self.value.contains("\t#"))
    }
}

/// Reads what a shell could source, without expansions and without comments after a value: a repository's password may
/// already include one. An error quotes nothing, because the file has passwords.
fn parse_variables(text: &str) -> std::result::Result<Vec<Variable>, String> {
    let mut variables = Vec::new();
    for (number, line) in (1..).zip(text.replace("\r\n", "\n").split(['\n', '\r']).map(str::trim)) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (name, value) = line.trim_start_matches("export ").split_once('=').unwrap_or_default();
        let (name, value) = (name.trim(), value.trim());
        if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
            return Err(format!("line {number} is not NAME=VALUE"));
        }
        let unquoted = ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote));
        variables.push(Variable {
            name: name.into(),
            value: unquoted.unwrap_or(value).into(),
            is_quoted: unquoted.is_some(),
        });
    }
    Ok(variables)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_read_as_people_write_them() {
        let read = parse_variables("# restic\r\nexport A='x y'\r\n\rB = c=d \n").unwrap();
        assert_eq!(Vec::from_iter(read.iter().map(|it| (&*it.name, &*it.value))), [("A", "x y"), ("B", "c=d")]);
        let read = parse_variables("A=x # old\nB='x # y'\nC=x#y\nD='x' # old").unwrap();
        assert_eq!(Vec::from_iter(read.iter().map(Variable::may_have_comment)), [true, false, false, true]);
        assert_eq!(read[0].value, "x # old");
        assert_eq!(parse_variables("A=1\r\npassword"), Err("line 2 is not NAME=VALUE".into()));
    }
}
