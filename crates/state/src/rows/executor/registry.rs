//! The executors of one member, behind an interface of bytes.

use std::collections::BTreeSet;
use std::panic::RefUnwindSafe;
use std::sync::Arc;

use cairn_model::error::Fault;
use cairn_model::executor::untyped::Untyped;
use cairn_model::executor::{CommandExecutor, refusal};
use cairn_model::limits::EXECUTORS_MAX;
use cairn_model::proto::v1::{ExecutorRequest, ExecutorRow, ExecutorVersion, Head};
use cairn_model::rules::actor::check_name;
use cairn_model::rules::kv::NoAnswer;

use super::find;
use crate::wording::frozen;

/// What the embedding program has registered.
#[derive(Default)]
pub struct Registry(Vec<Registered>);

// Executors keep their state in rows, so a panic leaves none half changed here. The public `StateReader` holds a registry and is unwind safe.
impl RefUnwindSafe for Registry {}

struct Registered {
    name: &'static str,
    version: u32,
    oldest_caller: u32,
    code: Arc<dyn Untyped>,
}

impl Registry {
    /// Registers one version of an executor without validating it; `check` does that.
    pub fn add<E: CommandExecutor>(&mut self, executor: E) {
        let code = Arc::new(executor);
        self.0.push(Registered { name: E::NAME, version: E::VERSION, oldest_caller: E::OLDEST_CALLER, code });
    }

    /// Registers the executors of another registry, too. Of two with one name and version, the first applies commands.
    pub fn append(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    /// Visits the name, the version and the code of each executor. The test kit replaces the code with a wrapper.
    pub fn codes_mut(&mut self) -> impl Iterator<Item = (&'static str, u32, &mut Arc<dyn Untyped>)> {
        self.0.iter_mut().map(|it| (it.name, it.version, &mut it.code))
    }

    /// Checks names, versions and their number.
    pub fn check(&self) -> Result<(), Fault> {
        let mut seen = BTreeSet::new();
        for Registered { name, version, oldest_caller, .. } in &self.0 {
            check_name("executor name", name).map_err(Fault::new)?;
            let why = match () {
                () if *version == 0 => "VERSION is 0; at least 1".into(),
                () if oldest_caller > version => {
                    format!("OLDEST_CALLER is {oldest_caller}; at most VERSION, {version}")
                }
                () if !seen.insert((name, version)) => format!("version {version} is registered twice"),
                () => continue,
            };
            return Err(Fault::new(refusal(name, why).to_string()));
        }
        match seen.iter().map(|(name, _)| name).collect::<BTreeSet<_>>().len() {
            0..=EXECUTORS_MAX => Ok(()),
            count => Err(Fault::new(format!("{count} executors are registered; at most {EXECUTORS_MAX}"))),
        }
    }

    /// Checks that this member can apply commands to a state.
    pub(crate) fn check_state(&self, head: &Head) -> Result<(), Fault> {
        check_registered(head, &self.versions()).map_err(Fault::new)
    }

    /// The name and version of each executor, in the order of registration.
    pub fn versions(&self) -> Vec<ExecutorVersion> {
        self.0.iter().map(|it| ExecutorVersion { name: it.name.into(), version: it.version }).collect()
    }

    /// Whether a registered version would serve this caller.
    pub fn serves(&self, request: &ExecutorRequest) -> bool {
        self.0.iter().any(|it| it.name == request.name && it.serves(request.version))
    }

    /// The enabled version of the executor that a request names.
    pub(crate) fn resolve(
        &self,
        head: &Head,
        request: &ExecutorRequest,
    ) -> Result<(&dyn Untyped, ExecutorRow), NoAnswer> {
        let ExecutorRequest { name, version, .. } = request;
        let row = find(head, name).ok_or_else(|| refusal(name, frozen::store::EXECUTOR_NOT_ENABLED))?;
        let found = self.0.iter().find(|it| it.name == name && it.version == row.version);
        let found = found.ok_or_else(|| Fault::new(missing(row, &self.versions())))?;
        if !found.serves(*version) {
            let why = frozen::store::executor_version_differs(row.version, version);
            return Err(refusal(name, why).into());
        }
        Ok((&*found.code, row.clone()))
    }
}

impl Registered {
    fn serves(&self, caller: u32) -> bool {
        (self.oldest_caller..=self.version).contains(&caller)
    }
}

/// Checks that a node has every enabled executor, in its version.
pub fn check_registered(head: &Head, registered: &[ExecutorVersion]) -> Result<(), String> {
    let has = |row: &ExecutorRow| registered.iter().any(|it| it.name == row.name && it.version == row.version);
    match head.executors.iter().find(|row| !has(row)) {
        Some(row) => Err(missing(row, registered)),
        None => Ok(()),
    }
}

fn missing(ExecutorRow { name, version, .. }: &ExecutorRow, registered: &[ExecutorVersion]) -> String {
    let own: Vec<String> = registered.iter().filter(|it| it.name == *name).map(|it| it.version.to_string()).collect();
    let own = if own.is_empty() { "no such executor".into() } else { format!("version {}", own.join(" and ")) };
    format!(
        "the state needs executor {name} in version {version}, and this node has {own}: start a program that registers \
         version {version} with NodeBuilder::executor"
    )
}
