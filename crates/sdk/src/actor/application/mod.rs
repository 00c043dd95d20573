//! Applications: their description, and what their start provides. `control` starts and stops them.

mod control;

use std::any::{Any, TypeId};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde_json::Value;

pub use self::control::ApplicationState;
pub(super) use self::control::{Applications, stop_all};
use super::cluster::activation::{Kind, kind_of};
use super::scope::Scope;
use super::{Activation, ActorError, Options, Remote, Supervisor, System, lock};

type Start = dyn Fn(Setup) -> BoxFuture<'static, Result<Supervisor, ActorError>> + Send + Sync;
type Check = dyn Fn() -> BoxFuture<'static, Result<(), ActorError>> + Send + Sync;

/// A part of a program that starts and stops as a whole: a supervision tree, shared services, kinds of virtual actors,
/// and checks of what it needs.
///
/// ```
/// # use cairn_sdk::actor::*;
/// # struct Pool; impl Pool { async fn ping(&self) -> Result<(), ActorError> { Ok(()) } }
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let system = System::local("node1")?;
/// system.add_application(Application::new("db", "1.0", |setup| async move {
///     let pool = setup.provide(Pool);
///     setup.check("postgres", move || { let pool = pool.clone(); async move { pool.ping().await } });
///     Ok(Supervisor::new("db", Strategy::OneForOne))
/// }))?;
/// let shop = Application::new("shop", "2.3", |_| async { Ok(Supervisor::new("shop", Strategy::OneForOne)) });
/// system.add_application(shop.depends_on("db"))?;
///
/// assert_eq!(system.start_application("shop").await?, ["db", "shop"]);
/// assert!(system.readiness().is_ready());
/// assert_eq!(system.stop_application("db").await?, ["shop", "db"]);
/// # Ok(())
/// # }
/// ```
#[must_use]
pub struct Application {
    #[doc(hidden)]
    pub name: String,
    version: String,
    dependencies: Vec<String>,
    is_critical: bool,
    check_interval: Duration,
    #[doc(hidden)]
    pub config: Option<Value>,
    /// The texts of the values in `config` that come from the environment, by their JSON pointers.
    #[doc(hidden)]
    pub overrides: BTreeMap<String, String>,
    start: Box<Start>,
}

impl Application {
    /// An application whose each start calls `start`, which has 30 seconds to return its root supervisor.
    pub fn new<F>(name: &str, version: &str, start: impl Fn(Setup) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Supervisor, ActorError>> + Send + 'static,
    {
        Self {
            name: name.into(),
            version: version.into(),
            dependencies: Vec::new(),
            is_critical: false,
            check_interval: Duration::from_secs(5),
            config: None,
            overrides: BTreeMap::new(),
            start: Box::new(move |setup| Box::pin(start(setup))),
        }
    }

    /// Names an application of the same node that starts before this one, and stops after it.
    pub fn depends_on(mut self, application: &str) -> Self {
        self.dependencies.push(application.into());
        self
    }

    /// Shuts the node down if this application fails while it runs. Otherwise the node only stops being ready.
    pub fn critical(self) -> Self {
        Self { is_critical: true, ..self }
    }

    /// Sets how often its [checks](Setup::check) run, at least 10 ms apart; the default is 5 seconds.
    pub fn check_interval(self, interval: Duration) -> Self {
        Self { check_interval: interval.max(Duration::from_millis(10)), ..self }
    }
}

/// What an application's start can use and provide.
pub struct Setup {
    system: System,
    application: Arc<Application>,
    provided: Arc<Mutex<Provided>>,
}

#[derive(Default)]
struct Provided {
    scope: Scope,
    checks: Vec<(String, Arc<Check>)>,
    kinds: Vec<(String, Arc<dyn Kind>)>,
    has_read_config: bool,
}

impl Setup {
    /// The application's node.
    pub fn system(&self) -> &System {
        &self.system
    }

    /// Decodes the application's table `config` of the `release.toml`; an empty table if there is none.
    ///
    /// # Errors
    /// A value has the wrong type, a key is missing, or `T` does not know a key.
    pub fn config<T: DeserializeOwned>(&self) -> Result<T, ActorError> {
        lock(&self.provided).has_read_config = true;
        let Application { name, config, overrides, .. } = &*self.application;
        let mut config = config.clone().unwrap_or(Value::Object(Default::default()));
        loop {
            let mut unknown = None;
            let mut note = |path: serde_ignored::Path<'_>| unknown = Some(path.to_string());
            let decoded = serde_path_to_error::deserialize(serde_ignored::Deserializer::new(config.clone(), &mut note));
            let error = match (decoded, unknown) {
                (_, Some(key)) => format!("unknown key {key}"),
                (Ok(decoded), None) => return Ok(decoded),
                (Err(error), None) => {
                    // A variable has no type: `123456` may be a password.
                    let escape = |part: String| format!("/{}", part.replace('~', "~0").replace('/', "~1"));
                    let pointer: String = error.path().iter().map(|part| escape(part.to_string())).collect();
                    let is_mistyped = error.inner().to_string().starts_with("invalid type");
                    if let (Some(text), Some(value)) = (overrides.get(&pointer), config.pointer_mut(&pointer))
                        && is_mistyped
                        && !value.is_string()
                    {
                        *value = text.as_str().into();
                        continue;
                    }
                    error.to_string()
                }
            };
            return Err(ActorError::new(format_args!("applications.{name}.config: {error}")));
        }
    }

    /// Shares a service with the actors of this application and of those that depend on it. They get it from
    /// [`Context::service`](super::Context::service) by its type.
    pub fn provide<T: Any + Send + Sync>(&self, service: T) -> Arc<T> {
        let service = Arc::new(service);
        lock(&self.provided).scope.services.insert(TypeId::of::<T>(), service.clone());
        service
    }

    /// A service that a dependency, or this start, has provided.
    pub fn service<T: Any + Send + Sync>(&self) -> Option<Arc<T>> {
        lock(&self.provided).scope.service()
    }

    /// Adds a named check of something that the application needs. While it fails or takes over five seconds, the node
    /// is not [ready](System::readiness).
    pub fn check<F>(&self, name: &str, check: impl Fn() -> F + Send + Sync + 'static)
    where
        F: Future<Output = Result<(), ActorError>> + Send + 'static,
    {
        lock(&self.provided).checks.push((name.into(), Arc::new(move || Box::pin(check()))));
    }

    /// Serves a kind of virtual actors while the application runs; see [`System::register_kind`].
    pub fn register_kind<A: Remote, F>(
        &self,
        kind: &str,
        factory: impl Fn(Activation) -> F + Send + Sync + 'static,
        options: Options<A>,
    ) where
        F: Future<Output = Result<A, ActorError>> + Send + 'static,
    {
        lock(&self.provided).kinds.push((kind.into(), kind_of(factory, options)));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn an_override_is_text_where_the_application_wants_text() {
        let mut application = Application::new("a", "1", |setup| async move {
            assert_eq!(setup.config::<BTreeMap<String, String>>()?["pin"], "0x10");
            assert_eq!(setup.config::<BTreeMap<String, u64>>()?["pin"], 16);
            setup.config::<BTreeMap<String, bool>>().map(|_| unreachable!())
        });
        (application.config, application.overrides) =
            (Some(json!({"pin": 16})), [("/pin".into(), "0x10".into())].into());
        let system = System::local("n").unwrap();
        system.add_application(application).unwrap();
        let error = system.start_application("a").await.unwrap_err().to_string();
        assert!(error.contains("applications.a.config: pin: invalid type") && error.contains("a boolean"), "{error}");
    }
}
