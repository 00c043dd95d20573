//! The users of a container.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use nix::unistd::Uid;
use serde::{Deserialize, Serialize};

use crate::launcher::users::HAS_ALL_IDS;
use crate::storage::archive::invalid;
use crate::storage::archive::tree::resolve;
pub(super) use crate::storage::volumes::SHIFT;

/// The ids that an untrusted container has, from [`SHIFT`] on.
pub(super) const SHIFTED_IDS: u32 = 1 << 16;
/// Owns the files whose owner has no id.
const NOBODY: u32 = 65_534;
const ACCOUNTS_BYTES_MAX: u64 = 4 << 20;

/// How a container's user and group ids map to the worker's.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Ids {
    /// They are the same.
    Same,
    /// They begin at [`SHIFT`], so none has a privilege on the worker.
    Shifted,
    /// There is only root, who is the node's user.
    Single,
}

impl Ids {
    pub(super) fn choose(is_untrusted: bool) -> io::Result<Self> {
        match (*HAS_ALL_IDS, is_untrusted) {
            (true, true) => Ok(Self::Shifted),
            (true, false) => Ok(Self::Same),
            (false, true) if Uid::effective().is_root() => {
                Err(invalid("--task-user needs a range of user ids for containers, which this node lacks".into()))
            }
            (false, _) => Ok(Self::Single),
        }
    }

    /// A container's user and group on the worker; `None` for the node's own.
    pub(super) fn on_worker(self, (user, group): (u64, u64)) -> Option<(u32, u32)> {
        let (first, count) = match self {
            Self::Same => (0, u32::MAX),
            Self::Shifted => (SHIFT, SHIFTED_IDS),
            Self::Single => return None,
        };
        let map = |id: u64| first + u32::try_from(id).ok().filter(|id| *id < count).unwrap_or(NOBODY);
        Some((map(user), map(group)))
    }
}

/// The user that a container's program runs as, by its ids inside.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Account {
    pub(super) user: u32,
    pub(super) group: u32,
    pub(super) groups: Vec<u32>,
    pub(super) home: String,
    /// Its image names root, or no user.
    pub(super) is_root: bool,
}

impl Account {
    /// Looks `USER[:GROUP]` up in an unpacked image, by the rules of the OCI image specification.
    pub(super) fn find(root: &Path, text: &str, ids: Ids) -> io::Result<Self> {
        let account = Self::parse(text, &read(root, "etc/passwd")?, &read(root, "etc/group")?)?;
        let largest = account.groups.iter().fold(account.user.max(account.group), |largest, id| largest.max(*id));
        match ids {
            Ids::Single => Ok(Self { user: 0, group: 0, groups: Vec::new(), ..account }),
            Ids::Shifted if largest >= SHIFTED_IDS => {
                Err(invalid(format!("the user {text:?} has the id {largest}; here, ids are below {SHIFTED_IDS}")))
            }
            Ids::Same | Ids::Shifted => Ok(account),
        }
    }

    fn parse(text: &str, users: &str, groups: &str) -> io::Result<Self> {
        let (user, group) = text.split_once(':').unwrap_or((text, ""));
        let user = if user.is_empty() { "0" } else { user };
        let (users, groups) = (rows(users), rows(groups));
        let id = |row: &[&str], column: usize| row.get(column)?.parse::<u32>().ok();
        let lookup = |rows: &[Vec<&str>], name: &str, what: &str| {
            let listed = || rows.iter().find(|row| row[0] == name).and_then(|row| id(row, 2));
            name.parse().ok().or_else(listed).ok_or_else(|| invalid(format!("the image has no {what} {name:?}")))
        };
        let number = lookup(&users, user, "user")?;
        let row = users.iter().find(|row| row[0] == user).or(users.iter().find(|row| id(row, 2) == Some(number)));
        let is_member = |it: &&Vec<&str>| {
            group.is_empty() && row.zip(it.get(3)).is_some_and(|(row, all)| all.split(',').any(|one| one == row[0]))
        };
        Ok(Self {
            user: number,
            group: match group {
                "" => row.and_then(|row| id(row, 3)).unwrap_or(0),
                name => lookup(&groups, name, "group")?,
            },
            groups: groups.iter().filter(is_member).filter_map(|row| id(row, 2)).take(1_024).collect(),
            home: row.and_then(|row| row.get(5)).filter(|home| home.len() < 4_096).map_or("/", |home| home).into(),
            is_root: number == 0,
        })
    }
}

fn rows(text: &str) -> Vec<Vec<&str>> {
    text.lines().map(|line| line.split(':').collect()).collect()
}

/// A file of an image; empty if it has none.
fn read(root: &Path, name: &str) -> io::Result<String> {
    let (path, mut bytes) = (resolve(root, Path::new(name))?, Vec::new());
    if path.is_file() {
        File::open(path)?.take(ACCOUNTS_BYTES_MAX).read_to_end(&mut bytes)?;
    }
    Ok(String::from_utf8_lossy(&bytes).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_is_a_name_or_a_number_with_an_optional_group() {
        let (users, groups) = ("root:x:0:0::/root:\n\nweb:x:101:102::/srv:", "web:x:102:\nlog:x:4:db,web");
        let find = |text| match Account::parse(text, users, groups) {
            Ok(it) => format!("{}:{} {:?} {}", it.user, it.group, it.groups, it.home),
            Err(error) => error.to_string(),
        };
        for (text, found) in [
            ("", "0:0 [] /root"),
            ("web", "101:102 [4] /srv"),
            ("101", "101:102 [4] /srv"),
            ("web:log", "101:4 [] /srv"),
            ("7:8", "7:8 [] /"),
            ("db", "the image has no user \"db\""),
            ("web:db", "the image has no group \"db\""),
        ] {
            assert_eq!(find(text), found);
        }
    }
}
