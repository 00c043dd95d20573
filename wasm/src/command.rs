//! Runs a WASI command to its end.

use std::sync::Arc;

use wasmtime::{InstancePre, Result};
use wasmtime_wasi::I32Exit;
use wasmtime_wasi::p2::bindings::CommandPre;

use crate::instance::{Instance, ModuleInstance, Shared, report};

/// The exit status after a trap: that of a process which has aborted.
const TRAPPED: u8 = 134;

pub async fn run_module(shared: &Arc<Shared>, module: &InstancePre<ModuleInstance>) -> Result<u8> {
    let mut store = shared.module()?;
    let run = async {
        let start = module.instantiate_async(&mut store).await?.get_typed_func::<(), ()>(&mut store, "_start")?;
        start.call_async(&mut store, ()).await.map(|()| 0)
    };
    Ok(status(shared, run.await))
}

pub async fn run_component(shared: &Arc<Shared>, command: &CommandPre<Instance>) -> Result<u8> {
    let mut store = shared.component(true)?;
    let run = async {
        let ended = command.instantiate_async(&mut store).await?.wasi_cli_run().call_run(&mut store).await?;
        Ok(u8::from(ended.is_err()))
    };
    Ok(status(shared, run.await))
}

/// A call of `exit` arrives as an error, also with status 0.
fn status(shared: &Shared, ended: Result<u8>) -> u8 {
    ended.unwrap_or_else(|error| match error.downcast_ref::<I32Exit>() {
        Some(I32Exit(code)) => u8::try_from(*code).unwrap_or(u8::MAX),
        None => {
            report(shared.plan.arguments.first().map_or("", |name| name), &error);
            TRAPPED
        }
    })
}
