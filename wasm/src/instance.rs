//! One instance of the program, and what it may reach: its variables, its task's directories, and the allowed addresses.

use std::sync::Arc;

use wasmtime::component::ResourceTable;
use wasmtime::error::Context as _;
use wasmtime::{Engine, Result, Store};
use wasmtime_wasi::p1::WasiP1Ctx;
use wasmtime_wasi::{FsPerms, WasiCtx, WasiCtxBuilder, WasiCtxView, WasiView};
use wasmtime_wasi_http::{WasiHttpCtx, WasiHttpCtxView, WasiHttpView};

use crate::keys::Cluster;
use crate::memory::Memory;
use crate::network::{self, Outgoing};
use crate::object::Attempt;
use crate::plan::Plan;

/// Where the worker shows the artifacts and templates. The program has them at `/` too, which is its working directory.
const WORK: &str = "/run/cairn-task/work";
/// Open files, sockets, streams and the like of one instance.
const RESOURCES_MAX: usize = 1_024;

/// What all instances have in common.
pub struct Shared {
    pub plan: Plan,
    pub engine: Engine,
    pub cluster: Cluster,
    pub web: network::LazyClient,
}

/// An instance of a component.
pub struct Instance {
    pub shared: Arc<Shared>,
    pub table: ResourceTable,
    /// Of a call to a durable object.
    pub attempt: Option<Attempt>,
    wasi: WasiCtx,
    http: WasiHttpCtx,
    outgoing: Outgoing,
    memory: Memory,
}

pub struct ModuleInstance {
    pub wasi: WasiP1Ctx,
    memory: Memory,
}

impl Shared {
    pub fn new(plan: Plan, engine: Engine) -> Arc<Self> {
        Arc::new(Self { cluster: Cluster::new(&plan), web: network::LazyClient::default(), plan, engine })
    }

    /// The store of a fresh instance. Only a command reads the task's input.
    pub fn component(self: &Arc<Self>, is_command: bool) -> Result<Store<Instance>> {
        let mut table = ResourceTable::new();
        table.set_max_capacity(RESOURCES_MAX);
        let instance = Instance {
            shared: self.clone(),
            table,
            attempt: None,
            wasi: self.wasi(is_command)?.build(),
            http: WasiHttpCtx::new(),
            outgoing: Outgoing(self.clone()),
            memory: Memory::new(self.plan.memory_bytes()),
        };
        let mut store = self.store(instance);
        store.limiter(|instance| &mut instance.memory);
        Ok(store)
    }

    pub fn module(self: &Arc<Self>) -> Result<Store<ModuleInstance>> {
        let memory = Memory::new(self.plan.memory_bytes());
        let mut store = self.store(ModuleInstance { wasi: self.wasi(true)?.build_p1(), memory });
        store.limiter(|instance| &mut instance.memory);
        Ok(store)
    }

    /// Its code yields at each tick of the engine, so that an endless loop can be ended and starves no other request.
    fn store<T: Send>(&self, data: T) -> Store<T> {
        let mut store = Store::new(&self.engine, data);
        store.set_epoch_deadline(1);
        store.epoch_deadline_async_yield_and_update(1);
        store
    }

    fn wasi(self: &Arc<Self>, is_command: bool) -> Result<WasiCtxBuilder> {
        let (plan, mut wasi) = (&self.plan, WasiCtx::builder());
        wasi.args(&plan.arguments).inherit_stdout().inherit_stderr();
        if is_command {
            wasi.inherit_stdin().allow_blocking_current_thread(true);
        }
        for (name, value) in &plan.variables {
            wasi.env(name, value);
        }
        let has_root = plan.shares.iter().any(|share| share.to == "/");
        for share in &plan.shares {
            let permissions = if share.is_writable { FsPerms::ReadWrite } else { FsPerms::ReadOnly };
            for path in [&*share.to].into_iter().chain((share.to == WORK && !has_root).then_some("/")) {
                wasi.preopened_dir(&share.from, path, permissions).with_context(|| format!("open {path}"))?;
            }
        }
        let (has_network, shared) = (!plan.allow.is_empty(), self.clone());
        wasi.allow_udp(false).allow_tcp(has_network).allow_ip_name_lookup(has_network);
        wasi.socket_addr_check(move |address, purpose| {
            Box::pin(network::allows_socket(shared.clone(), address, purpose))
        });
        Ok(wasi)
    }
}

impl WasiView for Instance {
    fn ctx(&mut self) -> WasiCtxView<'_> {
        WasiCtxView { ctx: &mut self.wasi, table: &mut self.table }
    }
}

impl WasiHttpView for Instance {
    fn http(&mut self) -> WasiHttpCtxView<'_> {
        WasiHttpCtxView { ctx: &mut self.http, table: &mut self.table, hooks: &mut self.outgoing }
    }
}

/// Prints why an instance has ended, after its backtrace, and returns that cause.
pub fn report(what: &str, error: &wasmtime::Error) -> String {
    if let Some(backtrace) = error.downcast_ref::<wasmtime::WasmBacktrace>() {
        eprintln!("{backtrace}");
    }
    let cause = crate::one_line(&error.root_cause().to_string());
    eprintln!("error: {what}: {cause}");
    cause
}
