//! Compiles a program, and loads the result.

use std::path::Path;

use wasmtime::component::{Component, HasSelf, Linker};
use wasmtime::error::Context as _;
use wasmtime::{Config, Engine, InstancePre, Module, Precompiled, Result, bail};
use wasmtime_wasi::p2::bindings::CommandPre;
use wasmtime_wasi_http::p2::bindings::ProxyPre;

use crate::instance::{Instance, ModuleInstance};
use crate::keys::Services;
use crate::object::{Object, ObjectPre};

/// The bytes after the version, in which a component differs from a module.
const COMPONENT_LAYER: [u8; 2] = [1, 0];

/// A program whose imports are resolved.
pub enum Program {
    /// A command of WASI preview 1.
    Module(InstancePre<ModuleInstance>),
    Command(CommandPre<Instance>),
    Http(ProxyPre<Instance>),
    Object(ObjectPre<Instance>),
}

pub fn engine() -> Result<Engine> {
    Engine::new(Config::new().epoch_interruption(true))
}

/// Writes machine code for this machine, if the program can be run.
pub fn compile(from: &Path, to: &Path) -> Result<()> {
    let (engine, bytes) = (engine()?, std::fs::read(from)?);
    let compiled = if bytes.get(6..8) == Some(&COMPONENT_LAYER) {
        let component = Component::from_binary(&engine, &bytes)?;
        link_component(&engine, &component).and_then(|_| component.serialize())?
    } else {
        let module = Module::from_binary(&engine, &bytes)?;
        link_module(&engine, &module).and_then(|_| module.serialize())?
    };
    Ok(std::fs::write(to, compiled)?)
}

/// Maps what [`compile`] has written.
#[allow(unsafe_code)]
pub fn load(engine: &Engine, path: &Path) -> Result<Program> {
    // SAFETY: the file is machine code that is trusted. Only `compile` writes it, into the worker's private cache, where
    // it is never changed. Uploaded bytes never get here.
    match Engine::detect_precompiled_file(path)? {
        Some(Precompiled::Component) => link_component(engine, &unsafe { Component::deserialize_file(engine, path)? }),
        Some(Precompiled::Module) => link_module(engine, &unsafe { Module::deserialize_file(engine, path)? }),
        None => bail!("{} is damaged", path.display()),
    }
}

fn link_module(engine: &Engine, module: &Module) -> Result<Program> {
    let mut linker = wasmtime::Linker::new(engine);
    wasmtime_wasi::p1::add_to_linker_async(&mut linker, |instance: &mut ModuleInstance| &mut instance.wasi)?;
    let linked = linker.instantiate_pre(module).context("an import is missing")?;
    if module.get_export("_start").is_none() {
        bail!("the module exports no _start, so it is no WASI command");
    }
    Ok(Program::Module(linked))
}

fn link_component(engine: &Engine, component: &Component) -> Result<Program> {
    let mut linker = Linker::new(engine);
    wasmtime_wasi::p2::add_to_linker_async(&mut linker)?;
    wasmtime_wasi_http::p2::add_only_http_to_linker_async(&mut linker)?;
    Services::add_to_linker::<_, HasSelf<_>>(&mut linker, |instance| instance)?;
    Object::add_to_linker::<_, HasSelf<_>>(&mut linker, |instance| instance)?;
    let linked = linker.instantiate_pre(component).context("an import is missing, or has another type")?;
    let kind = component.component_type();
    let exports: Vec<&str> = kind.exports(engine).map(|(name, _)| name).collect();
    let has = |start: &str| exports.iter().any(|name| name.starts_with(start));
    Ok(match () {
        () if has("cairn:object/handlers@") => Program::Object(ObjectPre::new(linked)?),
        () if has("wasi:http/incoming-handler@") => Program::Http(ProxyPre::new(linked)?),
        () if has("wasi:cli/run@0.2") => Program::Command(CommandPre::new(linked)?),
        () => bail!(
            "the component exports {exports:?}, and none of wasi:cli/run@0.2, wasi:http/incoming-handler@0.2 and \
             cairn:object/handlers@0.1"
        ),
    })
}
