//! Starts and stops applications in dependency order, and runs their checks.
//!
//! ```text
//!   stopped ──► starting ──► running ──► stopping ──► stopped
//!                  └────────────┴──(an error, or the root supervisor gives up)──► failed ──► starting …
//! ```

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_model::io::TaskHandle;
use cairn_model::limits::{ACTOR_KINDS_MAX, ACTOR_NAME_BYTES_MAX};
use cairn_model::proto::v1::{ApplicationStatus, CheckStatus};
use cairn_model::rules::actor::check_name;
use futures_util::future::join_all;
use tokio::sync::oneshot;

use super::{Application, Check, Provided, Setup};
use crate::actor::cluster::activation;
use crate::actor::drain;
use crate::actor::life::{START_TIMEOUT, contain};
use crate::actor::scope::Part;
use crate::actor::scope::Scope;
use crate::actor::system::{Core, Parts};
use crate::actor::{Error, ErrorKind, SupervisorRef, System, lock};

const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Where an application is in its life.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ApplicationState {
    /// It was not started, or was stopped.
    Stopped,
    /// It or one of its dependencies is starting.
    Starting,
    /// Its supervision tree runs.
    Running,
    /// Its actors are stopping.
    Stopping,
    /// Its start failed, its root supervisor gave up, or a dependency failed. It can be started again.
    Failed(String),
}

impl fmt::Display for ApplicationState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Stopped => "stopped",
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Stopping => "stopping",
            Self::Failed(_) => "failed",
        })
    }
}

/// The applications of a node.
#[derive(Default)]
pub(in crate::actor) struct Applications {
    entries: Mutex<BTreeMap<String, Entry>>,
    /// One start or stop at a time.
    turn: tokio::sync::Mutex<()>,
}

struct Entry {
    spec: Arc<Application>,
    state: ApplicationState,
    checks: Vec<CheckStatus>,
    running: Option<Running>,
    /// A stop waits for its start, or for a restart within it.
    is_interrupted: bool,
    /// Its stop has been requested at any time.
    was_stopped: bool,
}

struct Running {
    /// Orders the starts.
    number: u64,
    root: SupervisorRef,
    scope: Arc<Scope>,
    _watcher: TaskHandle,
    checks: Vec<(String, Arc<Check>)>,
}

impl System {
    /// Makes an application known to the node, without starting it.
    ///
    /// # Errors
    /// `Taken` if the name is known. `Invalid` for a bad name, or if it closes a cycle of dependencies.
    pub fn add_application(&self, application: Application) -> Result<(), Error> {
        self.0.applications().add(application)
    }

    /// Starts an application after its dependencies, and returns those that it has started, in order. It continues if
    /// this future is dropped.
    ///
    /// # Errors
    /// `NotFound` if it or a dependency is unknown. `Failed` if a start fails; what this call had started is stopped.
    pub async fn start_application(&self, name: &str) -> Result<Vec<String>, Error> {
        self.start_applications(vec![name.into()]).await
    }

    /// Starts the applications of a release. One that is stopped meanwhile is left out, with those that need it.
    #[doc(hidden)]
    pub async fn start_release(&self, mut names: Vec<String>) -> Result<(), Error> {
        while let Err(error) = self.start_applications(names.clone()).await {
            let entries = lock(&self.0.applications().entries);
            let count = names.len();
            names.retain(|user| !entries.iter().any(|(name, it)| it.was_stopped && needs(&entries, user, name)));
            if names.len() == count {
                return Err(error);
            }
        }
        Ok(())
    }

    async fn start_applications(&self, names: Vec<String>) -> Result<Vec<String>, Error> {
        let core = self.0.clone();
        in_turn(&self.0, async move { start(&core, &names).await }).await
    }

    /// Stops an application after those that depend on it, and returns those that it has stopped, in order. It continues
    /// if this future is dropped. A start of any of them that is under way fails, unless its next step takes less than a second.
    ///
    /// # Errors
    /// `NotFound` if it is unknown.
    pub async fn stop_application(&self, name: &str) -> Result<Vec<String>, Error> {
        let (core, name) = (self.0.clone(), name.to_owned());
        core.applications().change(&name, |entry| entry.was_stopped = true);
        let was_starting = core.applications().interrupt_start(&name);
        core.ending.stop_wanted.notify_waiters();
        in_turn(&self.0, async move {
            plan(&lock(&core.applications().entries), &name, &mut Vec::new(), &mut Vec::new(), false)?;
            let mut stopped = stop_with_dependents(&core, &name, ApplicationState::Stopped).await;
            stopped.extend((was_starting && !stopped.contains(&name)).then_some(name));
            Ok(stopped)
        })
        .await
    }

    /// Runs the [checks](Setup::check) of this name now, or all checks of the application of this name. The node's
    /// readiness follows the results.
    ///
    /// # Errors
    /// `Failed` if a check fails. `Unavailable` if the application is not running. `NotFound` for any other name.
    pub async fn check_dependency(&self, name: &str) -> Result<(), Error> {
        let mut found = Vec::new();
        for (application, entry) in &*lock(&self.0.applications().entries) {
            if application == name && entry.state != ApplicationState::Running {
                return Err(Error::unavailable(format!("application {name} is {}", entry.state)));
            }
            let checks = entry.running.iter().flat_map(|running| running.checks.clone());
            found.extend(
                checks.filter(|(check, _)| check == name || application == name).map(|it| (application.clone(), it)),
            );
        }
        if found.is_empty() && self.application_state(name).is_none() {
            return Err(Error::new(
                ErrorKind::NotFound,
                format!("{name:?} is no application, and no check of a running one"),
            ));
        }
        let (applications, checks): (Vec<_>, Vec<_>) = found.into_iter().unzip();
        let mut outcome = Ok(());
        for (application, result) in applications.iter().zip(run_checks(&self.0, &checks).await) {
            if !result.failure.is_empty() {
                outcome = Err(Error::new(
                    ErrorKind::Failed,
                    format!("check {} of {application} fails: {}", result.name, result.failure),
                ));
            }
            self.0.applications().change(application, |entry| {
                entry.checks.iter_mut().filter(|it| it.name == result.name).for_each(|it| it.clone_from(&result));
            });
        }
        outcome
    }

    /// The state of an application; `None` if it is unknown.
    pub fn application_state(&self, name: &str) -> Option<ApplicationState> {
        lock(&self.0.applications().entries).get(name).map(|entry| entry.state.clone())
    }
}

impl Core {
    pub(in crate::actor) fn applications(&self) -> &Applications {
        (&*self.parts as &dyn Any).downcast_ref().expect("the builder has set these parts")
    }
}

impl Parts for Applications {
    fn troubles(&self) -> Vec<String> {
        let mut troubles = Vec::new();
        for (name, entry) in &*lock(&self.entries) {
            match &entry.state {
                ApplicationState::Stopped | ApplicationState::Running => {}
                ApplicationState::Failed(why) => troubles.push(format!("application {name} failed: {why}")),
                state => troubles.push(format!("application {name} is {state}")),
            }
            let failing = entry.checks.iter().filter(|check| !check.failure.is_empty());
            troubles.extend(failing.map(|check| format!("check {} of {name} fails: {}", check.name, check.failure)));
        }
        troubles
    }

    fn failures(&self) -> Result<Vec<String>, Error> {
        let mut failures = Vec::new();
        for (name, entry) in &*lock(&self.entries) {
            match &entry.state {
                ApplicationState::Stopped | ApplicationState::Running => {}
                ApplicationState::Failed(why) => failures.push(format!("application {name} failed: {why}")),
                state => return Err(Error::unavailable(format!("application {name} is {state}"))),
            }
        }
        Ok(failures)
    }

    fn has_failing_check(&self) -> bool {
        lock(&self.entries).values().flat_map(|entry| &entry.checks).any(|check| !check.failure.is_empty())
    }

    fn is_interrupted(&self, name: &str) -> bool {
        self.change(name, |entry| entry.is_interrupted).unwrap_or(false)
    }
}

impl Applications {
    pub(crate) fn add(&self, application: Application) -> Result<(), Error> {
        let (name, version) = (application.name.clone(), &application.version);
        for name in [&name].into_iter().chain(&application.dependencies) {
            check_name("application name", name).map_err(Error::invalid)?;
        }
        if version.len() > ACTOR_NAME_BYTES_MAX {
            let why = format!("the version of {name} has {} bytes; at most {ACTOR_NAME_BYTES_MAX}", version.len());
            return Err(Error::invalid(why));
        }
        let mut entries = lock(&self.entries);
        if entries.contains_key(&name) {
            return Err(Error::new(ErrorKind::Taken, format!("the application {name} was added before")));
        }
        if entries.len() >= ACTOR_KINDS_MAX {
            return Err(Error::new(ErrorKind::Full, format!("a node has at most {ACTOR_KINDS_MAX} applications")));
        }
        let entry = Entry {
            spec: Arc::new(application),
            state: ApplicationState::Stopped,
            checks: Vec::new(),
            running: None,
            is_interrupted: false,
            was_stopped: false,
        };
        entries.insert(name.clone(), entry);
        plan(&entries, &name, &mut Vec::new(), &mut Vec::new(), false).inspect_err(|_| drop(entries.remove(&name)))
    }

    pub(in crate::actor) fn statuses(&self) -> Vec<ApplicationStatus> {
        let status = |Entry { spec, state, checks, running, .. }: &Entry| ApplicationStatus {
            name: spec.name.clone(),
            version: spec.version.clone(),
            state: state.to_string(),
            reason: if let ApplicationState::Failed(why) = state { why.clone() } else { String::new() },
            dependencies: spec.dependencies.clone(),
            supervisor: running.as_ref().map(|it| it.root.cell().control().name.to_string()).unwrap_or_default(),
            checks: checks.clone(),
        };
        lock(&self.entries).values().map(status).collect()
    }

    /// Drops the users' closures, which may refer to the node.
    pub(in crate::actor) fn clear(&self) {
        let entries = std::mem::take(&mut *lock(&self.entries));
        drop(entries);
    }

    /// Interrupts the start under way, if it includes an application or one that needs it. True if so, unless that
    /// application is stopped: the failed start may stop it.
    fn interrupt_start(&self, name: &str) -> bool {
        let mut entries = lock(&self.entries);
        let is_starting = |entry: &Entry| entry.state == ApplicationState::Starting;
        if entries.iter().any(|(other, entry)| is_starting(entry) && needs(&entries, other, name)) {
            entries.values_mut().filter(|entry| is_starting(entry)).for_each(|entry| entry.is_interrupted = true);
            return entries.get(name).is_some_and(|entry| entry.state != ApplicationState::Stopped);
        }
        false
    }

    /// `None` after a halt.
    fn change<T>(&self, name: &str, change: impl FnOnce(&mut Entry) -> T) -> Option<T> {
        lock(&self.entries).get_mut(name).map(change)
    }

    /// The running applications that `is_meant`, the last started first.
    fn running(&self, is_meant: impl Fn(&BTreeMap<String, Entry>, &str) -> bool) -> Vec<String> {
        let entries = lock(&self.entries);
        let meant = entries.iter().filter(|(name, _)| is_meant(&entries, name));
        let by_start: BTreeMap<u64, String> =
            meant.filter_map(|(name, entry)| Some((entry.running.as_ref()?.number, name.clone()))).collect();
        by_start.into_values().rev().collect()
    }
}

/// Adds an application to `order`, after its dependencies. Those may be unknown unless the plan `is_to_start`.
fn plan(
    entries: &BTreeMap<String, Entry>,
    name: &str,
    path: &mut Vec<String>,
    order: &mut Vec<String>,
    is_to_start: bool,
) -> Result<(), Error> {
    if path.iter().any(|other| other == name) {
        return Err(Error::invalid(format!("applications depend on each other: {} -> {name}", path.join(" -> "))));
    }
    let missing = |why| Err(Error::new(ErrorKind::NotFound, why));
    let entry = match (entries.get(name), path.last()) {
        _ if order.iter().any(|other| other == name) => return Ok(()),
        (Some(entry), _) => entry,
        (None, Some(_)) if !is_to_start => return Ok(()),
        (None, Some(user)) => return missing(format!("application {user} depends on {name}, which was not added")),
        (None, None) => return missing(format!("there is no application {name:?}; there are {:?}", entries.keys())),
    };
    path.push(name.into());
    entry.spec.dependencies.iter().try_for_each(|other| plan(entries, other, path, order, is_to_start))?;
    order.extend(path.pop());
    Ok(())
}

/// Whether `user` is that application, or depends on it.
fn needs(entries: &BTreeMap<String, Entry>, user: &str, name: &str) -> bool {
    let mut needed = Vec::new();
    plan(entries, user, &mut Vec::new(), &mut needed, false).is_ok() && needed.iter().any(|it| it == name)
}

/// Runs a change in a task of its own, after the earlier ones.
async fn in_turn<T: Send + 'static>(
    core: &Arc<Core>,
    change: impl Future<Output = Result<T, Error>> + Send + 'static,
) -> Result<T, Error> {
    let ((sender, outcome), shared) = (oneshot::channel(), core.clone());
    core.detach("application", async move {
        let _turn = shared.applications().turn.lock().await;
        let _ = sender.send(if shared.is_stopping() { Err(shared.stopping()) } else { change.await });
    });
    outcome.await.unwrap_or_else(|_| Err(core.stopping()))
}

async fn start(core: &Arc<Core>, names: &[String]) -> Result<Vec<String>, Error> {
    let (all, mut order) = (core.applications(), Vec::new());
    names.iter().try_for_each(|name| plan(&lock(&all.entries), name, &mut Vec::new(), &mut order, true))?;
    order.retain(|name| all.change(name, |entry| entry.running.is_none()).unwrap_or(false));
    for name in &order {
        all.change(name, |entry| (entry.state, entry.is_interrupted) = (ApplicationState::Starting, false));
    }
    for name in &order {
        if let Err(error) = start_one(core, name).await {
            let is_wanted = core.is_stopping() || all.is_interrupted(name);
            for other in order.iter().rev() {
                let failed = (other == name && !is_wanted).then(|| ApplicationState::Failed(error.to_string()));
                stop_one(core, other, failed.unwrap_or(ApplicationState::Stopped)).await;
            }
            return Err(Error::new(ErrorKind::Failed, format!("application {name} did not start: {error}")));
        }
    }
    Ok(order)
}

async fn start_one(core: &Arc<Core>, name: &str) -> Result<(), Error> {
    let all = core.applications();
    let spec = all.change(name, |entry| entry.spec.clone()).filter(|_| !core.is_stopping());
    let spec = spec.ok_or_else(|| core.stopping())?;
    let mut scope = Scope { application: name.into(), ..Scope::default() };
    for other in &spec.dependencies {
        let services = all.change(other, |entry| Some(entry.running.as_ref()?.scope.services.clone()));
        scope.services.extend(services.flatten().unwrap_or_default());
    }
    let provided = Arc::new(Mutex::new(Provided { scope, ..Provided::default() }));
    let setup = Setup { system: System(core.clone()), application: spec.clone(), provided: provided.clone() };
    let tree = tokio::select! {
        biased;
        tree = contain(core, START_TIMEOUT, async { (spec.start)(setup).await }) => tree,
        error = core.interruption(Some(name)) => Err(error),
    };
    let tree = tree.map_err(|error| Error::new(ErrorKind::Failed, error.text))?;
    let Provided { scope, checks, kinds, has_read_config } = std::mem::take(&mut *lock(&provided));
    if spec.config.is_some() && !has_read_config {
        return Err(Error::invalid(format!("applications.{name}.config is set, and the application reads none")));
    }
    if checks.len() > ACTOR_KINDS_MAX {
        return Err(Error::invalid(format!("it has {} checks; at most {ACTOR_KINDS_MAX}", checks.len())));
    }
    checks.iter().try_for_each(|(check, _)| check_name("name of a check", check)).map_err(Error::invalid)?;
    let scope = Arc::new(scope);
    // The tree takes calls before the kinds are registered, and may pass them on.
    let names = kinds.iter().map(|(kind, _)| kind.clone()).collect();
    let _expected = core.joined().map(|cluster| cluster.kinds.expect(names));
    let (number, root) = (core.number(), tree.start(core, Some(scope.clone())).await?);
    let results = run_checks(core, &checks).await;
    let watcher = watch(core.clone(), spec.clone(), (number, root.clone()), checks.clone());
    let running = Running {
        number,
        root,
        checks,
        scope: scope.clone(),
        _watcher: core.io.spawn.spawn("application", Box::pin(watcher)),
    };
    all.change(name, |entry| (entry.running, entry.checks) = (Some(running), results));
    for (kind, factory) in kinds {
        activation::register(core, &kind, factory, Some(scope.clone())).await?;
    }
    all.change(name, |entry| entry.state = ApplicationState::Running);
    Ok(())
}

async fn run_checks(core: &Core, checks: &[(String, Arc<Check>)]) -> Vec<CheckStatus> {
    let mut all = Vec::new();
    for (name, check) in checks {
        all.push(async move {
            let failure = contain(core, CHECK_TIMEOUT, async { check().await }).await.err();
            let failure = failure.map(|error| if error.text.is_empty() { "failed".into() } else { error.text });
            CheckStatus { name: name.clone(), failure: failure.unwrap_or_default() }
        });
    }
    join_all(all).await
}

/// Runs the checks until the root supervisor exits by itself, and then fails the application.
async fn watch(
    core: Arc<Core>,
    spec: Arc<Application>,
    (number, root): (u64, SupervisorRef),
    checks: Vec<(String, Arc<Check>)>,
) {
    let check = async {
        while !checks.is_empty() {
            core.io.clock.sleep(spec.check_interval).await;
            let results = run_checks(&core, &checks).await;
            core.applications().change(&spec.name, |entry| entry.checks = results);
        }
        std::future::pending().await
    };
    let exit = tokio::select! {
        biased;
        exit = root.exited() => exit,
        never = check => never,
    };
    let shared = core.clone();
    // This task ends when the application is stopped.
    core.detach("application", async move {
        let _turn = shared.applications().turn.lock().await;
        let is_same = |entry: &mut Entry| entry.running.as_ref().is_some_and(|running| running.number == number);
        if shared.applications().change(&spec.name, is_same) == Some(true) {
            let why = format!("its supervisor {exit}");
            shared.warn(&format!("application {} failed: {why}", spec.name));
            stop_with_dependents(&shared, &spec.name, ApplicationState::Failed(why)).await;
        }
    });
}

async fn stop_with_dependents(core: &Arc<Core>, name: &str, state: ApplicationState) -> Vec<String> {
    let stopped = core.applications().running(|entries, other| needs(entries, other, name));
    for other in stopped.iter().filter(|other| *other != name).map(String::as_str).chain([name]) {
        let state = match &state {
            ApplicationState::Failed(why) if other != name => ApplicationState::Failed(format!("{name} failed: {why}")),
            state => state.clone(),
        };
        let is_critical = core.applications().change(other, |entry| entry.spec.is_critical) == Some(true);
        if let (ApplicationState::Failed(why), true) = (&state, is_critical) {
            core.begin_shutdown(Some(Error::new(ErrorKind::Failed, format!("application {other} failed: {why}"))));
        }
        stop_one(core, other, state).await;
    }
    stopped
}

async fn stop_one(core: &Arc<Core>, name: &str, state: ApplicationState) {
    let running = core.applications().change(name, |entry| {
        (entry.state, entry.is_interrupted) = (ApplicationState::Stopping, true);
        entry.running.take()
    });
    core.ending.stop_wanted.notify_waiters();
    if let Some(Running { root, _watcher: watcher, .. }) = running.flatten() {
        drop(watcher);
        let _reaper = drain::reap_stuck(core, Some(name.into()));
        if !core.ending.has_drained() {
            drain::begin(core, Part::Application(name)).await;
        }
        root.stop().await;
        drain::finish(core, Part::Application(name)).await;
    }
    core.applications().change(name, |entry| (entry.state, entry.checks) = (state, Vec::new()));
}

pub(in crate::actor) async fn stop_all(core: &Arc<Core>) {
    let _turn = core.applications().turn.lock().await;
    for name in core.applications().running(|_, _| true) {
        stop_one(core, &name, ApplicationState::Stopped).await;
    }
}
