//! Chooses the Unix user of each attempt.
//!
//! | the task | runs as |
//! |---|---|
//! | names `run_as` | that user |
//! | is in a namespace other than `default`, on a privileged node | the namespace's own user |
//! | otherwise | `--task-user`, or else the node's user |
//!
//! A container has its image's users, and its runtime is the node's user.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::LazyLock;

use cairn_model::features::TASK_USER;
use cairn_model::io::{Launch, LaunchRequest};
use cairn_model::rules::namespace;
use cairn_model::rules::task::NAMESPACES;
use nix::unistd::{Uid, User};
use rustix::thread::{CapabilitySet, capabilities};

use crate::attempt::user::{self, Confinement};

/// Whether this process can confine attempts. Root in a container often cannot.
static IS_PRIVILEGED: LazyLock<bool> = LazyLock::new(|| {
    let needed = CapabilitySet::SYS_ADMIN | CapabilitySet::SETUID | CapabilitySet::SETGID | CapabilitySet::CHOWN;
    Uid::effective().is_root() && capabilities(None).is_ok_and(|sets| sets.effective.contains(needed))
});

/// Whether it can also use the ids of namespaces, which a user namespace rarely maps.
pub(crate) static HAS_ALL_IDS: LazyLock<bool> = LazyLock::new(|| {
    let is_whole = |map: String| map.split_whitespace().eq(["0", "0", "4294967295"]);
    *IS_PRIVILEGED && std::fs::read_to_string("/proc/self/uid_map").map_or(true, is_whole)
});

#[derive(Default)]
pub(super) struct Users {
    task_user: Option<String>,
}

/// The user of one attempt.
pub(super) struct Chosen {
    pub(super) run_as: String,
    pub(super) confinement: Option<Confinement>,
    /// The owner of its directories, if that is not the node's user.
    pub(super) owner: Option<User>,
    /// It must not have the privileges of the node's user.
    pub(super) is_untrusted: bool,
}

impl Users {
    /// Checks that tasks can run as `name`, and that this keeps them out of `data_dir`.
    pub(super) fn with_task_user(name: &str, data_dir: &Path) -> Result<Self, String> {
        let user = user::find(name, Some(Confinement::TaskUser))?.filter(|_| !name.is_empty());
        let uid = user.ok_or("the name is empty")?.uid;
        if !*IS_PRIVILEGED {
            return Err("the node must run as root, with CAP_SYS_ADMIN".into());
        }
        if uid.is_root() {
            return Err("that user is root, and could read the node's files".into());
        }
        if data_dir.metadata().is_ok_and(|dir| dir.uid() == uid.as_raw()) {
            return Err(format!("that user owns the data directory {}", data_dir.display()));
        }
        Ok(Self { task_user: Some(name.into()) })
    }

    pub(super) fn features(&self) -> impl Iterator<Item = &'static str> {
        HAS_ALL_IDS.then_some(NAMESPACES).into_iter().chain(self.task_user.as_ref().map(|_| TASK_USER))
    }

    pub(super) fn distrusts(&self, launch: &Launch) -> bool {
        self.task_user.is_some() || *HAS_ALL_IDS && namespace::of(&launch.name) != namespace::DEFAULT
    }

    /// `needs_directories`: the task reads volumes or files that the node makes.
    pub(super) fn choose(&self, request: &LaunchRequest, needs_directories: bool) -> Chosen {
        let (launch, is_untrusted) = (&request.launch, self.distrusts(&request.launch));
        if request.options.image().is_some() {
            return Chosen { run_as: String::new(), confinement: None, owner: None, is_untrusted };
        }
        let namespace = Some(namespace::of(&launch.name)).filter(|name| *name != namespace::DEFAULT && *HAS_ALL_IDS);
        let (run_as, confinement) = match (&*launch.run_as, namespace, &self.task_user) {
            ("", Some(name), _) => (format!("cairn.{name}"), Some(Confinement::Namespace(namespace::uid(name)))),
            ("", None, Some(name)) => (name.clone(), Some(Confinement::TaskUser)),
            (name, None, None) => (name.into(), None),
            (name, ..) => (name.into(), Some(Confinement::RunAs)),
        };
        let is_wanted = confinement.is_some() || needs_directories && !run_as.is_empty() && Uid::effective().is_root();
        // The attempt itself reports a user that does not exist.
        let owner = is_wanted.then(|| user::find(&run_as, confinement).ok()?).flatten();
        Chosen { run_as, confinement, owner: owner.filter(|user| !user.uid.is_root()), is_untrusted }
    }
}
