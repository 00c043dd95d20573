//! The files of this machine that a job's or a task's file names.

use std::cell::RefCell;
use std::path::{Path, PathBuf};

use cairn_drivers::render;
use cairn_drivers::storage::image;
use cairn_drivers::storage::microvm;
use cairn_drivers::storage::user_files::{WHOLE, digest};
use cairn_jobs::file::Origin;
use cairn_jobs::file::vm::{Part, VmSpec};
use cairn_model::error::{Context, Fault};
use cairn_model::proto::v1::{File, Template};
use cairn_model::rules::vm::FIRECRACKER;

use crate::upload::{Source, Sources};

/// By default, paths start from the working directory.
#[derive(Default)]
pub(crate) struct Beside {
    file: Option<PathBuf>,
    /// The files of a VM that are to be uploaded.
    pub(crate) sources: RefCell<Sources>,
}

impl Beside {
    pub(crate) fn file(path: &Path) -> Self {
        Self { file: Some(path.into()), ..Self::default() }
    }
}

impl Origin for Beside {
    fn dir(&self) -> &Path {
        self.file.as_deref().and_then(Path::parent).unwrap_or(Path::new(""))
    }

    fn warn(&self, text: String) {
        let file = self.file.as_ref().map(|file| format!(" (in {})", file.display())).unwrap_or_default();
        tell!("warning: {text}{file}");
    }

    fn read_text(&self, path: &Path) -> Result<String, Fault> {
        cairn_sys::read_text(path).map_err(|error| Fault::new(error.to_string()))
    }

    fn find_program(&self, program: &str) -> Result<String, Fault> {
        let path = Some(self.dir().join(program)).filter(|path| path.exists()).unwrap_or_else(|| program.into());
        Ok(std::path::absolute(path).context(|| format!("find {program}"))?.to_string_lossy().into())
    }

    fn check_template(&self, template: &Template) -> Result<(), String> {
        render::check_syntax(&template.name, &template.text)
    }

    fn read_vm_file(&self, vm: &VmSpec, part: Part, path: &Path) -> Result<File, Fault> {
        let checked = match (part, vm.driver == FIRECRACKER) {
            (Part::Kernel, true) => microvm::check_kernel(path),
            (Part::Image, true) => microvm::check_image(path, vm.disk_bytes()?),
            (Part::Image, false) => check_image(path, vm.kernel.is_some(), vm.disk_bytes()?),
            (Part::Kernel | Part::Initrd, _) => Ok(()),
        };
        checked.map_err(|why| Fault::new(format!("{}: {why}", part.key())))?;
        let (hash, bytes) = digest(path).context(|| format!("read {}", part.key()))?;
        let file = File { hash, bytes, name: path.file_name().unwrap_or_default().to_string_lossy().into() };
        self.sources.borrow_mut().push(Source { file: file.clone(), path: path.into(), range: WHOLE, _held: None });
        Ok(file)
    }
}

/// Checks that an image can be the disk of a VM.
fn check_image(path: &Path, has_kernel: bool, disk_bytes: u64) -> Result<(), String> {
    let header = image::inspect(path)?;
    if !header.may_boot && !has_kernel {
        return Err(
            "the image is neither qcow2 nor a raw disk with a boot sector; a bare file system needs a kernel".into()
        );
    }
    header.check_size(disk_bytes)
}
