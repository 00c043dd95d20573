//! The Unix user of an attempt.
//!
//! A *confined* attempt is one that its node must not trust. It runs as another user, finds its directories under
//! [`MOUNT_POINT`], and inherits almost none of the node's environment. Its variables and secrets take effect only in
//! the program: the shim and its child run as root, where `LD_PRELOAD` would be a way out.

use std::ffi::CString;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use nix::unistd::{Gid, Uid, User, getgrouplist};
use serde::{Deserialize, Serialize};

use super::{LaunchFile, MOUNT_POINT, WORK};

/// The files in an attempt's directory that its mount namespace has in place of those in `/etc`.
pub(crate) const ACCOUNT_FILES: [&str; 2] = ["passwd", "group"];

/// Where the user of a confined attempt comes from. `run_as` has its name.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Confinement {
    /// The task's `run_as`.
    RunAs,
    /// The node's `--task-user`.
    TaskUser,
    /// The namespace's user and group, with this id. The worker has no such account.
    Namespace(u32),
}

/// Finds the user of an attempt; `None` for the node's own in a container without a user database.
pub(crate) fn find(run_as: &str, confinement: Option<Confinement>) -> Result<Option<User>, String> {
    let (dir, shell) = (Path::new(MOUNT_POINT).join(WORK), "/bin/sh".into());
    if let Some(Confinement::Namespace(id)) = confinement {
        let (passwd, gecos) = Default::default();
        return Ok(Some(User { name: run_as.into(), passwd, uid: id.into(), gid: id.into(), gecos, dir, shell }));
    }
    if run_as.is_empty() {
        return Ok(User::from_uid(Uid::effective()).unwrap_or_default());
    }
    let user = User::from_name(run_as).map_err(|error| format!("find user {run_as:?}: {error}"))?;
    let user = user.ok_or_else(|| format!("there is no user {run_as:?} on this worker"))?;
    Ok(Some(if confinement == Some(Confinement::TaskUser) { User { dir, shell, ..user } } else { user }))
}

impl LaunchFile {
    pub(crate) fn user(&self) -> Result<Option<User>, String> {
        find(&self.run_as, self.confinement)
    }

    /// Whether its variables are kept from the shim and its child.
    pub(crate) fn hides_variables(&self) -> bool {
        self.confinement.is_some() || self.is_sandboxed
    }

    /// In the shim's child: the value of one of the task's variables, which may be a secret.
    pub(crate) fn variable(&self, name: &str) -> Option<String> {
        match self.secrets.iter().position(|secret| secret == name) {
            Some(index) if self.hides_variables() => std::env::var(secret_variable(index)).ok(),
            Some(_) => std::env::var(name).ok(),
            None => cairn_model::io::lookup(&self.env, name),
        }
    }

    /// The groups that its user is a member of.
    pub(crate) fn groups(&self, user: &User) -> io::Result<Vec<Gid>> {
        match self.confinement {
            Some(Confinement::Namespace(_)) => Ok(vec![user.gid]),
            _ => Ok(getgrouplist(&CString::new(&*user.name)?, user.gid)?),
        }
    }
}

/// Writes the worker's accounts with a namespace's user added: PostgreSQL, ssh and others refuse a user without a name.
pub(crate) fn write_accounts(dir: &Path, User { name, uid, gid, dir: home, shell, .. }: &User) -> io::Result<()> {
    let lines = [format!("{name}:x:{uid}:{gid}::{}:{}", home.display(), shell.display()), format!("{name}:x:{gid}:")];
    for (name, line) in ACCOUNT_FILES.into_iter().zip(lines) {
        let Ok(others) = fs::read(Path::new("/etc").join(name)) else { continue };
        let mut file = File::create(dir.join(name))?;
        file.write_all(&[line.as_bytes(), b"\n", &others].concat())?;
        file.set_permissions(fs::Permissions::from_mode(0o644))?;
    }
    Ok(())
}

/// The start of the variables in which a runtime gets those of its program, each as `NAME=VALUE`. A number follows.
pub(crate) const WRAPPED_VARIABLE: &str = "CAIRN_VARIABLE_";

/// The variable in which the shim of a confined or sandboxed attempt holds one of its secrets.
pub(crate) fn secret_variable(index: usize) -> String {
    format!("CAIRN_SECRET_{index}")
}
