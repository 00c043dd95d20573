//! The key `wasm`.

use std::path::PathBuf;
use std::str::FromStr;

use cairn_model::error::Fault;
use cairn_model::proto::v1::{File, TaskSpec, Wasm};
use cairn_model::rules::package::wasm_kill_grace_ms;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::units::{Amount, bytes, span};

/// A WebAssembly program.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct WasmFile {
    /// File or blob with the module or component.
    pub path: PathBuf,
    /// Prefix of the keys behind `wasi:keyvalue`. With a token or users, the task needs a `role` that may use it.
    #[serde(default)]
    keys: String,
    /// `HOST:PORT` for outgoing HTTP and TCP. Either may be `*`, which includes the worker's loopback.
    #[serde(default)]
    allow: Vec<String>,
    /// Memory limit of each instance; all requests together may grow by four times that. Default: "256Mi".
    memory: Option<Amount>,
    /// Time limit of each request, with its response. Default: "30s".
    request_timeout: Option<Amount>,
}

impl FromStr for WasmFile {
    type Err = String;

    fn from_str(path: &str) -> Result<Self, String> {
        Ok(Self::at(path.into()))
    }
}

impl WasmFile {
    /// With the default settings.
    pub fn at(path: PathBuf) -> Self {
        Self { path, ..Self::default() }
    }

    /// The task's command becomes the program's arguments.
    pub fn settle(&self, task: &mut TaskSpec, file: File) -> Result<Wasm, Fault> {
        let memory_bytes = Amount::read("wasm.memory", self.memory.as_ref(), bytes)?;
        if memory_bytes == Some(0) {
            return Err(Fault::new("wasm.memory is 0; write from 64Ki to 4Gi"));
        }
        let timeout = Amount::read("wasm.request_timeout", self.request_timeout.as_ref(), span)?;
        if task.kill_grace_ms == 0 {
            task.kill_grace_ms = wasm_kill_grace_ms(timeout);
        }
        task.command.insert(0, file.name.clone());
        Ok(Wasm {
            file: Some(file),
            keys: self.keys.clone(),
            allow: self.allow.clone(),
            memory_bytes: memory_bytes.unwrap_or(0),
            request_timeout_ms: timeout.map_or(0, |timeout| timeout.as_millis() as u64),
        })
    }
}
