//! Runs restic under a random host name, in a UTS namespace of its own. The machine keeps its name.
//!
//! A node with `CAP_SYS_ADMIN` renames one of its threads. Any other needs a user namespace, which only a process with one
//! thread can enter, so it starts its own binary first. Some systems forbid user namespaces, and macOS has neither kind.

use std::io;

/// Runs `body` on a thread whose children have a random host name.
pub(super) fn on_renamed_thread<T: Send>(body: impl FnOnce() -> T + Send) -> io::Result<T> {
    let renamed = || rename().map(|()| body());
    std::thread::scope(|scope| scope.spawn(renamed).join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
}

/// The beginning of a command that runs the rest of its arguments with [`become_renamed`].
pub(super) fn wrapper() -> io::Result<Vec<String>> {
    if cfg!(not(target_os = "linux")) {
        return Err(io::ErrorKind::Unsupported.into());
    }
    Ok(vec![cairn_sys::own_binary().display().to_string(), "shim-rename-host".into(), "--".into()])
}

/// Executes a command as the same user, under a random host name. Returns an exit status only on failure.
#[cfg(target_os = "linux")]
pub(crate) fn become_renamed(command: &[String]) -> i32 {
    use std::os::unix::process::CommandExt as _;

    let (user, group) = (nix::unistd::geteuid(), nix::unistd::getegid());
    let enter = || {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWUSER)?;
        // Without these, ssh would look for the keys of the user `nobody`.
        std::fs::write("/proc/self/uid_map", format!("{user} {user} 1"))?;
        std::fs::write("/proc/self/setgroups", "deny")?;
        std::fs::write("/proc/self/gid_map", format!("{group} {group} 1"))?;
        rename()
    };
    // The caller explains a refusal. The kernel's own error, such as ENOSPC, would mislead.
    if enter().is_ok() {
        let error = std::process::Command::new(&command[0]).args(&command[1..]).exec();
        cairn_sys::terminal::stderr::tell(format_args!("start {}: {error}", command[0]));
    }
    1
}

/// A namespace belongs to the calling thread alone.
#[cfg(target_os = "linux")]
fn rename() -> io::Result<()> {
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWUTS)?;
    Ok(nix::unistd::sethostname(format!("cairn-{:016x}", getrandom::u64()?))?)
}

#[cfg(not(target_os = "linux"))]
fn rename() -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
