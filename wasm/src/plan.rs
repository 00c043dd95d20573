//! What a worker passes to the runner. `crates/drivers/src/driver/wasm.rs` is the other side.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;
use wasmtime::Result;
use wasmtime::error::Context as _;

/// The start of the variables that hold the task's, each as `NAME=VALUE`. A number follows.
const WRAPPED_VARIABLE: &str = "CAIRN_VARIABLE_";
/// The attempt's credential, which the runner uses for the program.
const TOKEN_VARIABLE: &str = "CAIRN_TOKEN";
const DEFAULT_MEMORY_BYTES: usize = 256 << 20;
const DEFAULT_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    pub compiled: PathBuf,
    /// The first is the program's name.
    pub arguments: Vec<String>,
    pub shares: Vec<Share>,
    pub ports: Vec<(String, u16)>,
    /// The prefix behind `wasi:keyvalue`; empty for none.
    pub keys: String,
    /// `HOST:PORT`, where either may be `*`.
    pub allow: Vec<String>,
    memory_bytes: usize,
    request_timeout_ms: u64,
    #[serde(skip)]
    pub variables: BTreeMap<String, String>,
    #[serde(skip)]
    pub token: Option<String>,
}

/// A directory of the worker, and where the program sees it.
#[derive(Deserialize)]
pub struct Share {
    pub from: PathBuf,
    pub to: String,
    /// Only volumes are writable.
    #[serde(rename = "is_volume")]
    pub is_writable: bool,
}

impl Plan {
    pub fn read(json: &str) -> Result<Self> {
        let mut plan: Self = serde_json::from_str(json).context("cairn-wasm and cairn have different versions")?;
        for variable in (0..).map_while(|index| std::env::var(format!("{WRAPPED_VARIABLE}{index}")).ok()) {
            plan.variables.extend(variable.split_once('=').map(|(name, value)| (name.into(), value.into())));
        }
        plan.token = plan.variables.remove(TOKEN_VARIABLE);
        Ok(plan)
    }

    /// Of one instance.
    pub fn memory_bytes(&self) -> usize {
        if self.memory_bytes == 0 { DEFAULT_MEMORY_BYTES } else { self.memory_bytes }
    }

    pub fn request_timeout(&self) -> Duration {
        if self.request_timeout_ms == 0 {
            DEFAULT_REQUEST_TIMEOUT
        } else {
            Duration::from_millis(self.request_timeout_ms)
        }
    }

    /// Where the worker has a file that the program sees at `path`.
    pub fn on_worker(&self, path: &str) -> Option<PathBuf> {
        self.shares.iter().find_map(|share| Some(share.from.join(Path::new(path).strip_prefix(&share.to).ok()?)))
    }
}
