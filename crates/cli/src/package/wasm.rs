//! Pins a WebAssembly program.

use cairn_drivers::source;
use cairn_jobs::file::blob;
use cairn_jobs::file::wasm::WasmFile;
use cairn_model::error::{Context, Fault};
use cairn_model::limits::WASM_BYTES_MAX;
use cairn_model::proto::v1::{TaskSpec, Wasm};
use cairn_model::rules::package::{NOT_WASM, WASM_MAGIC};

use super::add;
use crate::upload::Sources;

pub(crate) fn pin(wasm: &WasmFile, task: &mut TaskSpec, sources: &mut Sources) -> Result<Wasm, Fault> {
    if let Some(file) = blob::parse(&wasm.path) {
        return wasm.settle(task, file);
    }
    let what = || format!("read the WebAssembly program {}", wasm.path.display());
    let (held, _) = source::open(&wasm.path).context(what)?;
    if !held.starts_with(WASM_MAGIC).context(what)? {
        return Err(Fault::new(NOT_WASM)).context(what);
    }
    let name = wasm.path.file_name().unwrap_or_default().to_string_lossy().into();
    wasm.settle(task, add(sources, held, name, WASM_BYTES_MAX).context(what)?)
}
