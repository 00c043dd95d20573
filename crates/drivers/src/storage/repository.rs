//! The backups of servers in a restic repository. Each is a snapshot of one flat directory, with the tags [`TAG`] and
//! `name=NAME`; that is a stored format. restic stores a file that several snapshots have only once.

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::Command;

use super::restic::{Restic, Snapshot};

/// The tag of all backups of servers.
pub const TAG: &str = "cairn-cluster";

/// A repository, and how to get access to it.
#[derive(Clone, Debug)]
pub struct Repository {
    /// As restic's `--repo` takes it.
    pub address: String,
    /// A file with lines `NAME=VALUE` for restic. It is read for each call, so that credentials can change.
    pub env_file: Option<PathBuf>,
}

impl Repository {
    /// The backups, the oldest first. Their tag `name` has their names. `cache` is a directory for restic.
    ///
    /// The repository is never created here: three servers would do so at once, and a missing mount would go unnoticed.
    pub fn list(&self, cache: &Path) -> io::Result<Vec<Snapshot>> {
        let restic = self.restic(cache, None)?;
        restic.open().map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => io::Error::other(format!("{error}; if it does not exist yet: restic init")),
            _ => error,
        })?;
        restic.snapshots(TAG)
    }

    /// Checks that the repository can be opened, or creates it. Returns whether it is new.
    pub fn open_or_create(&self, cache: &Path) -> io::Result<bool> {
        self.restic(cache, None)?.open_or_create()
    }

    /// Stores the files of a directory.
    pub fn store(&self, cache: &Path, name: &str, dir: &Path) -> io::Result<()> {
        let host = name.rsplit_once('-').map_or(name, |(member, _)| member);
        let arguments = ["backup", "--quiet", "--force", "--host", host, "--tag", &format!("{TAG},name={name}"), "."];
        self.restic(cache, Some(dir))?.run(&arguments, &mut |_| Ok(())).map(drop)
    }

    /// Deletes a backup, and the data that no other has.
    pub fn remove(&self, cache: &Path, id: &str) -> io::Result<()> {
        self.restic(cache, None)?.run(&["forget", "--quiet", "--prune", id], &mut |_| Ok(())).map(drop)
    }

    /// Passes each file of a backup to `each`, with its name, in the order of the names.
    pub fn read(
        &self,
        cache: &Path,
        id: &str,
        each: &mut dyn FnMut(&str, &mut dyn Read) -> io::Result<()>,
    ) -> io::Result<()> {
        self.restic(cache, None)?.dump(id, "/", &mut |pipe| {
            for member in tar::Archive::new(&mut *pipe).entries()? {
                let mut member = member?;
                let name = member.path()?.file_name().unwrap_or_default().display().to_string();
                each(&name, &mut member)?;
            }
            io::copy(pipe, &mut io::sink()).map(drop)
        })
    }

    /// The variables in the file.
    pub fn variables(&self) -> io::Result<Vec<(String, String)>> {
        let Some(path) = &self.env_file else { return Ok(Vec::new()) };
        let text = cairn_sys::read_text(path).map_err(|error| error.to_string());
        text.and_then(|text| parse_variables(&text))
            .map_err(|why| io::Error::other(format!("{}: {why}", path.display())))
    }

    fn restic<'a>(&self, cache: &Path, dir: Option<&'a Path>) -> io::Result<Restic<'a>> {
        let variables = self.variables()?;
        let launch = move |words: &[String]| {
            let mut command = Command::new(&words[0]);
            command.args(&words[1..]).envs(variables.clone()).current_dir(dir.unwrap_or(Path::new(".")));
            command
        };
        let cache = std::path::absolute(cache)?.display().to_string();
        Ok(Restic { repository: self.address.clone(), cache, launch: Box::new(launch) })
    }
}

/// Reads what a shell could source, without expansions. An error quotes nothing, because the file has passwords.
fn parse_variables(text: &str) -> Result<Vec<(String, String)>, String> {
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
        variables.push((name.into(), unquoted.unwrap_or(value).into()));
    }
    Ok(variables)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_read_as_people_write_them() {
        let read = parse_variables("# restic\r\nexport A='x y'\r\n\rB = c=d \n").unwrap();
        assert_eq!(read, [("A".into(), "x y".into()), ("B".into(), "c=d".into())]);
        assert_eq!(parse_variables("A=1\r\npassword"), Err("line 2 is not NAME=VALUE".into()));
    }
}
