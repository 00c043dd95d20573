//! The files of jobs and tasks, in TOML or JSON.
//!
//! ```text
//!   text ──(read_job)──► Draft ──(each package is pinned)──► JobSpec ──(export)──► text
//! ```
//!
//! Only the command line pins paths, URLs and registries' images. A server takes [blobs](blob) that are stored already,
//! which is also how an export names them. The comments on the keys' fields are the texts of the [`schema()`],
//! and of `docs/reference/job-file.md`.

pub mod artifact;
mod backup;
pub mod blob;
mod env;
mod export;
pub mod image;
mod job;
mod keys;
pub mod mount;
mod network;
pub mod package;
pub mod placement;
mod ports;
#[cfg(test)]
mod reference;
mod route;
mod schema;
mod service;
pub mod task;
mod template;
#[cfg(test)]
mod tests;
pub mod vars;
pub mod vm;
pub mod wasm;

use std::cell::RefCell;
use std::path::Path;

use cairn_model::error::Fault;
use cairn_model::proto::v1::{File, Template};
use cairn_model::rules::task::cut;

pub use self::export::{export, is_exact};
pub use self::job::{Draft, read_job};
pub use self::schema::{Document, generator, schema};

/// What a file's reader can reach beyond its text.
pub trait Origin {
    /// The directory that relative paths start from.
    fn dir(&self) -> &Path;
    /// Tells the author of a probable mistake.
    fn warn(&self, text: String);
    /// Reads a text file that the job's file names.
    fn read_text(&self, path: &Path) -> Result<String, Fault>;
    /// Makes a program's path absolute, because a task runs in a directory of its own.
    fn find_program(&self, path: &str) -> Result<String, Fault>;
    /// Checks a template's syntax.
    fn check_template(&self, template: &Template) -> Result<(), String>;
    /// Checks and hashes a file of a VM.
    fn read_vm_file(&self, vm: &vm::VmSpec, part: vm::Part, path: &Path) -> Result<File, Fault>;
}

/// The origin of a text that has no files beside it, such as the body of a request.
#[derive(Default)]
pub struct Detached {
    /// The first warnings.
    pub warnings: RefCell<Vec<String>>,
}

const WARNINGS_MAX: usize = 50;
const WARNING_BYTES_MAX: usize = 1_024;

impl Origin for Detached {
    fn dir(&self) -> &Path {
        Path::new("")
    }

    fn warn(&self, text: String) {
        let mut warnings = self.warnings.borrow_mut();
        warnings.push(cut(&text, WARNING_BYTES_MAX).into());
        warnings.truncate(WARNINGS_MAX);
    }

    fn read_text(&self, _: &Path) -> Result<String, Fault> {
        Err(Fault::new("a server reads no files; write the text itself"))
    }

    fn find_program(&self, path: &str) -> Result<String, Fault> {
        Ok(path.into())
    }

    /// The engine can exhaust its process, so a server checks templates afterwards, in another.
    fn check_template(&self, _: &Template) -> Result<(), String> {
        Ok(())
    }

    fn read_vm_file(&self, _: &vm::VmSpec, part: vm::Part, _: &Path) -> Result<File, Fault> {
        Err(blob::needed(part.key()))
    }
}
