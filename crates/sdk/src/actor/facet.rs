//! Facets: interceptors around an actor's handler. Two are included.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use tracing::Instrument as _;

use super::{Actor, ActorError, Context};

/// An interceptor around [`Actor::handle`]. The first one that was attached is the outermost.
///
/// ```
/// # use cairn_sdk::actor::{Actor, ActorError, Facet, Next};
/// struct AtMost(u64);
///
/// impl<A: Actor<Message = u64>> Facet<A> for AtMost {
///     async fn handle(&self, message: u64, next: Next<'_, A>) -> Result<A::Reply, ActorError> {
///         if message > self.0 { Err(ActorError::refuse("too large")) } else { next.run(message).await }
///     }
/// }
/// ```
pub trait Facet<A: Actor>: Send + Sync + 'static {
    /// Handles a message, usually by calling [`Next::run`].
    fn handle(
        &self,
        message: A::Message,
        next: Next<'_, A>,
    ) -> impl Future<Output = Result<A::Reply, ActorError>> + Send;

    /// The name by which [`ActorRef::detach`](super::ActorRef::detach) finds it; by default that of its type.
    fn name(&self) -> &str {
        std::any::type_name::<Self>()
    }
}

/// A [`Facet`] as a trait object.
pub(super) trait AnyFacet<A: Actor>: Send + Sync {
    fn call<'a>(&'a self, message: A::Message, next: Next<'a, A>) -> BoxFuture<'a, Result<A::Reply, ActorError>>;

    fn is_named(&self, name: &str) -> bool;
}

impl<A: Actor, F: Facet<A>> AnyFacet<A> for F {
    fn call<'a>(&'a self, message: A::Message, next: Next<'a, A>) -> BoxFuture<'a, Result<A::Reply, ActorError>> {
        Box::pin(self.handle(message, next))
    }

    fn is_named(&self, name: &str) -> bool {
        self.name() == name
    }
}

/// The inner facets and the actor.
pub struct Next<'a, A: Actor> {
    pub(super) actor: &'a mut A,
    pub(super) context: &'a mut Context<A>,
    pub(super) facets: &'a [Arc<dyn AnyFacet<A>>],
}

impl<'a, A: Actor> Next<'a, A> {
    /// The actor's context.
    pub fn context(&mut self) -> &mut Context<A> {
        self.context
    }

    /// Passes the message on.
    pub fn run(self, message: A::Message) -> BoxFuture<'a, Result<A::Reply, ActorError>> {
        match self.facets.split_first() {
            Some((facet, facets)) => facet.call(message, Self { facets, ..self }),
            None => Box::pin(self.actor.handle(message, self.context)),
        }
    }
}

/// A facet named `tracing`: runs each handler in a span `actor` with the field `address`, and logs its outcome at the
/// level debug.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tracing;

impl<A: Actor> Facet<A> for Tracing {
    async fn handle(&self, message: A::Message, mut next: Next<'_, A>) -> Result<A::Reply, ActorError> {
        let span = tracing::info_span!("actor", address = next.context().address());
        let result = next.run(message).instrument(span.clone()).await;
        tracing::debug!(parent: &span, error = result.as_ref().err().map(|error| &*error.text), "handled a message");
        result
    }

    fn name(&self) -> &str {
        "tracing"
    }
}

type Labels = [(&'static str, &'static str); 1];

/// A facet named `metrics`: counts messages and errors, and measures handlers, by actor type. Clones share the counts.
#[derive(Clone)]
pub struct Metrics(Arc<Counts>);

struct Counts {
    registry: Registry,
    durations: Family<Labels, Histogram, fn() -> Histogram>,
    errors: Family<Labels, Counter>,
}

impl Default for Metrics {
    fn default() -> Self {
        let buckets: fn() -> Histogram = || Histogram::new(exponential_buckets(1e-6, 10.0, 8));
        let (durations, errors) = (Family::new_with_constructor(buckets), Family::default());
        let mut registry = Registry::with_prefix("cairn_actor");
        registry.register("handler_seconds", "Time that handlers took", durations.clone());
        registry.register("errors", "Messages whose handler returned an error or panicked", errors.clone());
        Self(Arc::new(Counts { registry, durations, errors }))
    }
}

impl Metrics {
    /// The metrics `cairn_actor_handler_seconds` and `cairn_actor_errors_total`, in the OpenMetrics text format.
    pub fn render(&self) -> String {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.0.registry).expect("a string takes any text");
        text
    }
}

impl<A: Actor> Facet<A> for Metrics {
    async fn handle(&self, message: A::Message, mut next: Next<'_, A>) -> Result<A::Reply, ActorError> {
        /// Also counts a handler that panics or is killed.
        struct Measured<F: Fn() -> Duration>(Arc<Counts>, Labels, F, bool);
        impl<F: Fn() -> Duration> Drop for Measured<F> {
            fn drop(&mut self) {
                self.0.durations.get_or_create(&self.1).observe(self.2().as_secs_f64());
                self.0.errors.get_or_create(&self.1).inc_by((!self.3).into());
            }
        }
        let clock = next.context().cell.control.core.io.clock.clone();
        let (began, labels) = (clock.now(), [("type", std::any::type_name::<A>())]);
        let mut measured = Measured(self.0.clone(), labels, move || clock.now().since(began), false);
        let result = next.run(message).await;
        measured.3 = result.is_ok();
        drop(measured);
        result
    }

    fn name(&self) -> &str {
        "metrics"
    }
}
