//! The key `wasm`.

use std::path::PathBuf;
use std::str::FromStr;

use cairn_drivers::source;
use cairn_model::error::{Context, Fault};
use cairn_model::limits::WASM_BYTES_MAX;
use cairn_model::proto::v1::{TaskSpec, Wasm};
use cairn_model::rules::package::{NOT_WASM, WASM_MAGIC, wasm_kill_grace_ms};
use serde::Deserialize;

use super::add;
use crate::units::{Amount, bytes, span};
use crate::upload::Sources;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct WasmFile {
    pub(super) path: PathBuf,
    #[serde(default)]
    keys: String,
    #[serde(default)]
    allow: Vec<String>,
    memory: Option<Amount>,
    request_timeout: Option<Amount>,
}

impl FromStr for WasmFile {
    type Err = String;

    fn from_str(path: &str) -> Result<Self, String> {
        Ok(Self::at(path.into()))
    }
}

impl WasmFile {
    pub(crate) fn at(path: PathBuf) -> Self {
        Self { path, ..Self::default() }
    }

    /// The task's command becomes the program's arguments.
    pub(crate) fn pin(&self, task: &mut TaskSpec, sources: &mut Sources) -> Result<Wasm, Fault> {
        let what = || format!("read the WebAssembly program {}", self.path.display());
        let memory_bytes = Amount::read("wasm.memory", self.memory.as_ref(), bytes)?;
        if memory_bytes == Some(0) {
            return Err(Fault::new("wasm.memory is 0; write from 64Ki to 4Gi"));
        }
        let timeout = Amount::read("wasm.request_timeout", self.request_timeout.as_ref(), span)?;
        let (held, _) = source::open(&self.path).context(what)?;
        if !held.starts_with(WASM_MAGIC).context(what)? {
            return Err(Fault::new(NOT_WASM)).context(what);
        }
        let name: String = self.path.file_name().unwrap_or_default().to_string_lossy().into();
        if task.kill_grace_ms == 0 {
            task.kill_grace_ms = wasm_kill_grace_ms(timeout);
        }
        task.command.insert(0, name.clone());
        Ok(Wasm {
            file: Some(add(sources, held, name, WASM_BYTES_MAX).context(what)?),
            keys: self.keys.clone(),
            allow: self.allow.clone(),
            memory_bytes: memory_bytes.unwrap_or(0),
            request_timeout_ms: timeout.map_or(0, |timeout| timeout.as_millis() as u64),
        })
    }
}
