//! The WebAssembly driver: has the runner `cairn-wasm` compile a program once, and run the result.
//!
//! The runner is a program of its own (`wasm/`), so no compiler is part of the node.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::LazyLock;
use std::time::Duration;

use cairn_model::io::LaunchRequest;
use cairn_model::proto::v1::TaskOptions;
use cairn_model::rules::package::WASM;
use cairn_sys::process::child::{output_within, tied};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{Attempt, Configured, Driver, Machine, Mount, Share, find_program};
use crate::attempt::{MOUNT_POINT, MOUNTED_PROGRAM, WORK};
use crate::storage::prepared::Recipe;

const RUNNER: &str = "cairn-wasm";
/// The runner's output in the prepared directory.
const COMPILED: &str = "compiled";
const TEMPORARY: &str = "/tmp";
const COMPILE_TIMEOUT: Duration = Duration::from_secs(600);

pub(super) struct Wasm;

/// A WebAssembly program in `launch.json`.
#[derive(Serialize, Deserialize)]
struct Settings {
    runner: PathBuf,
    keys: String,
    allow: Vec<String>,
    memory_bytes: u64,
    request_timeout_ms: u64,
    mounts: Vec<Mount>,
}

/// The runner beside the node's binary, or else in `PATH`.
fn runner(machine: &Machine) -> io::Result<PathBuf> {
    let found =
        Some(machine.binary.with_file_name(RUNNER)).filter(|path| path.is_file()).or_else(|| find_program(RUNNER));
    found.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, format!("this worker lacks {RUNNER}")))
}

/// The instruction sets of this machine, which compiled code depends on.
static PROCESSOR: LazyLock<String> = LazyLock::new(|| {
    let text = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    text.lines().find(|line| line.starts_with("flags") || line.starts_with("Features")).unwrap_or_default().into()
});

/// Gives a program an empty, writable [`TEMPORARY`], unless it has its own.
fn add_temporary(shares: &mut Vec<Share>) -> io::Result<()> {
    let at = |path: &Path| shares.iter().find(|it| it.to == path).map(|it| it.from.clone());
    let work = at(&Path::new(MOUNT_POINT).join(WORK)).unwrap_or_default();
    let root = at(Path::new("/")).unwrap_or_else(|| work.clone());
    // Go's runtime would look for `/tmpl` in `/tmp`, too.
    let would_hide = fs::read_dir(root)?.flatten().any(|it| it.file_name().as_encoded_bytes().starts_with(b"tmp"));
    if at(Path::new(TEMPORARY)).is_none() && !would_hide {
        let (owner, from) = (fs::metadata(&work)?, work.join(".cairn-tmp"));
        // It is left over if the program is restarted. This follows no link.
        let _ = fs::remove_dir_all(&from);
        fs::create_dir(&from)?;
        lchown(&from, Some(owner.uid()), Some(owner.gid()))?;
        shares.push(Share { from, to: TEMPORARY.into(), is_host_path: false, is_writable: true });
    }
    Ok(())
}

impl Driver for Wasm {
    fn name(&self) -> &'static str {
        WASM
    }

    fn features(&self, machine: &Machine) -> Vec<&'static str> {
        runner(machine).map(|_| WASM).into_iter().collect()
    }

    fn accepts(&self, options: &TaskOptions) -> bool {
        options.wasm().is_some()
    }

    fn is_sandboxed(&self) -> bool {
        true
    }

    fn recipe(&self, options: &TaskOptions, machine: &Machine, _: bool) -> io::Result<Option<Recipe>> {
        let (file, runner) = (options.wasm().and_then(|wasm| wasm.file.clone()).unwrap_or_default(), runner(machine)?);
        let binary = machine.binary.clone();
        let build = fs::metadata(&runner)?;
        Ok(Some(Recipe {
            variant: format!("wasm {} {} {}", build.len(), build.mtime(), *PROCESSOR),
            action: format!("compiling {}", file.name),
            blobs: vec![file],
            base: None,
            make: Box::new(move |_, blobs, to| {
                fs::create_dir(to)?;
                let mut command = tied(&binary);
                command.arg(runner).arg("compile").arg(&blobs[0]).arg(to.join(COMPILED)).stdin(Stdio::null());
                output_within(&mut command, COMPILE_TIMEOUT)?;
                // The runner may be another user, who must not change machine code that others run.
                fs::set_permissions(to.join(COMPILED), Permissions::from_mode(0o644))?;
                fs::set_permissions(to, Permissions::from_mode(0o755))
            }),
        }))
    }

    fn configure(&self, request: &LaunchRequest, machine: &Machine, _: bool) -> io::Result<Configured> {
        let wasm = request.options.wasm().cloned().unwrap_or_default();
        let settings = serde_json::to_value(Settings {
            runner: runner(machine)?,
            keys: wasm.keys,
            allow: wasm.allow,
            memory_bytes: wasm.memory_bytes,
            request_timeout_ms: wasm.request_timeout_ms,
            mounts: super::mounts(&request.options),
        })?;
        Ok(Configured { settings, ..Configured::default() })
    }

    fn prepare(&self, attempt: &Attempt, words: &[String]) -> Result<Command, String> {
        let settings: Settings = attempt.settings().map_err(|error| format!("read the program's settings: {error}"))?;
        let program = match attempt.launch.has_mounts {
            true => Path::new(MOUNT_POINT).join(MOUNTED_PROGRAM),
            false => attempt.launch.program.clone().unwrap_or_default(),
        };
        let mut shares = attempt.shares(&settings.mounts, false);
        add_temporary(&mut shares).map_err(|error| format!("create its {TEMPORARY}: {error}"))?;
        let plan = json!({
            "compiled": program.join(COMPILED),
            "arguments": words,
            "shares": shares,
            "ports": attempt.launch.ports,
            "keys": settings.keys,
            "allow": settings.allow,
            "memory_bytes": settings.memory_bytes,
            "request_timeout_ms": settings.request_timeout_ms,
        });
        let mut command = Command::new(settings.runner);
        command.arg("run").arg(plan.to_string());
        Ok(command)
    }

    fn probe(&self, _: &Attempt, _: &[String]) -> Result<Command, String> {
        Err("a command cannot run inside a WebAssembly program".into())
    }
}
