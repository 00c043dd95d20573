//! Durable objects: their description, and what their handlers can do. Each call of a handler is a [`Run`].

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairn_model::proto::v1::operation::{Kind, Nothing, State};
use cairn_model::proto::v1::{
    CallOutcome, DurableHandler, DurableService, HandlerAccess, HandlerName, InvocationName, Invoke, durable_service,
    operation,
};
use cairn_model::rules::workflow::object::failure;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::records::error;
use super::run::{Call, Run, Stop, decode};
use super::turns::Handler;

/// A kind of durable objects: state for each key, and the handlers that use it.
///
/// ```no_run
/// use cairn_sdk::workflow::{Host, Object, ObjectType, SharedObject, Stop};
///
/// async fn add(counter: Object, more: i64) -> Result<i64, Stop> {
///     let total = counter.get("total").await?.unwrap_or(0) + more;
///     counter.set("total", &total).await?;
///     Ok(total)
/// }
///
/// async fn total(counter: SharedObject, (): ()) -> Result<i64, Stop> {
///     Ok(counter.get("total").await?.unwrap_or(0))
/// }
///
/// # async fn serve() -> Result<(), Box<dyn std::error::Error>> {
/// Host::connect()?.object(ObjectType::new("Counter", 1).exclusive("add", add).shared("total", total)).serve().await?;
/// # Ok(())
/// # }
/// ```
#[must_use]
pub struct ObjectType {
    #[doc(hidden)]
    pub service: DurableService,
    handlers: BTreeMap<String, Handler>,
}

impl ObjectType {
    /// A version of a kind, without handlers. As with a workflow, each call keeps the version that it has begun with.
    pub fn new(name: &str, version: u32) -> Self {
        let kind = durable_service::Kind::Object.into();
        Self {
            service: DurableService { name: name.into(), version, kind, ..Default::default() },
            handlers: BTreeMap::new(),
        }
    }

    /// Adds a handler that may change the state. One such call at a time runs for each key, in the order of arrival.
    pub fn exclusive<I, O, Fut>(self, name: &str, handler: impl Fn(Object, I) -> Fut + Send + Sync + 'static) -> Self
    where
        I: DeserializeOwned + Send + 'static,
        O: Serialize,
        Fut: Future<Output = Result<O, Stop>> + Send + 'static,
    {
        self.with(name, HandlerAccess::Exclusive, move |run, input| handler(Object(SharedObject(run)), input))
    }

    /// Adds a handler that only reads the state, and runs beside all others. It sees the writes of a call under way.
    pub fn shared<I, O, Fut>(self, name: &str, handler: impl Fn(SharedObject, I) -> Fut + Send + Sync + 'static) -> Self
    where
        I: DeserializeOwned + Send + 'static,
        O: Serialize,
        Fut: Future<Output = Result<O, Stop>> + Send + 'static,
    {
        self.with(name, HandlerAccess::Shared, move |run, input| handler(SharedObject(run), input))
    }

    /// Sets how long the handlers that were added so far keep a result under its idempotency key; the default is a day.
    pub fn idempotency_retention(mut self, span: Duration) -> Self {
        let ms = u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
        self.service.handlers.iter_mut().for_each(|handler| handler.idempotency_ms = Some(ms));
        self
    }

    fn with<I, O, Fut>(
        mut self,
        name: &str,
        access: HandlerAccess,
        handler: impl Fn(Run, I) -> Fut + Send + Sync + 'static,
    ) -> Self
    where
        I: DeserializeOwned + Send + 'static,
        O: Serialize,
        Fut: Future<Output = Result<O, Stop>> + Send + 'static,
    {
        let typed = super::untyped(handler);
        let checked: Handler = Arc::new(move |run, input: Bytes| {
            let input = if input.is_empty() { Bytes::from_static(b"null") } else { input };
            match decode::<I>(&input) {
                // A caller's mistake must not make the object stuck. If a handler has taken the input, the code has changed.
                Err(why) if !run.0.invocation.is_pinned => {
                    refuse(&run, 400, format!("the input does not decode: {why}"))
                }
                _ => typed(run, input),
            }
        });
        let content_type = "application/json".into();
        self.service.handlers.push(DurableHandler {
            name: name.into(),
            access: access.into(),
            content_type,
            ..Default::default()
        });
        self.handlers.insert(name.into(), checked);
        self
    }

    /// The handler of all its runs.
    #[doc(hidden)]
    pub fn dispatcher(self) -> Handler {
        Arc::new(move |run, input| match self.handlers.get(&run.0.invocation.handler) {
            Some(handler) => handler(run, input),
            None => refuse(
                &run,
                404,
                format!("version {} has no handler {}", self.service.version, run.0.invocation.handler),
            ),
        })
    }
}

fn refuse(run: &Run, code: u32, why: String) -> Call<Bytes> {
    run.0.calls().failure_code = code;
    Box::pin(std::future::ready(Err(Stop::Failed(why))))
}

/// A shared handler's handle to its object. It is a [`Run`], too.
#[derive(Clone)]
pub struct SharedObject(Run);

/// An exclusive handler's handle to its object. It is a [`SharedObject`] and a [`Run`], too.
///
/// A write is durable and visible when its call returns. It stays if the handler fails afterwards.
#[derive(Clone)]
pub struct Object(SharedObject);

impl Deref for SharedObject {
    type Target = Run;

    fn deref(&self) -> &Run {
        &self.0
    }
}

impl Deref for Object {
    type Target = SharedObject;

    fn deref(&self) -> &SharedObject {
        &self.0
    }
}

impl SharedObject {
    /// The object's key.
    pub fn key(&self) -> &str {
        &self.0.0.invocation.key
    }

    /// Reads a value of the state. If it is not a `T`, the run is stuck.
    pub fn get<T: DeserializeOwned + 'static>(&self, name: &str) -> Call<Option<T>> {
        self.operate(Ok(Kind::ReadState(name.into())))
    }

    /// The names of the state's values, in order.
    pub fn names(&self) -> Call<Vec<String>> {
        self.operate(Ok(Kind::ListState(Nothing {})))
    }

    /// Waits until a promise of this object is completed. A promise is a value that any handler can write once.
    pub fn promise<T: DeserializeOwned + 'static>(&self, name: &str) -> Call<T> {
        self.operate(Ok(Kind::AwaitPromise(name.into())))
    }

    /// Reads a promise without waiting.
    pub fn peek_promise<T: DeserializeOwned + 'static>(&self, name: &str) -> Call<Option<T>> {
        self.operate(Ok(Kind::PeekPromise(name.into())))
    }

    /// Completes a promise with a value. It fails if the promise was completed before.
    pub fn resolve_promise(&self, name: &str, value: &impl Serialize) -> Call<()> {
        self.complete(
            name,
            self.0.0.encode(value).map(|value| CallOutcome { value: Some(value), ..CallOutcome::default() }),
        )
    }

    /// Completes a promise with a failure, which the calls that wait for it return.
    pub fn reject_promise(&self, name: &str, why: &str) -> Call<()> {
        self.complete(name, Ok(failure(500, error(why))))
    }

    fn complete(&self, name: &str, outcome: Result<CallOutcome, String>) -> Call<()> {
        self.operate(
            outcome.map(|it| Kind::CompletePromise(operation::Promise { name: name.into(), outcome: Some(it) })),
        )
    }
}

impl Object {
    /// Sets a value of the state, as JSON of at most 4 MiB. One that does not decode again, such as a NaN, is refused.
    pub fn set<T: Serialize + DeserializeOwned>(&self, name: &str, value: &T) -> Call<()> {
        let json = self.0.0.0.encode(value).and_then(|json| match decode::<T>(&json) {
            Ok(_) => Ok(Some(json)),
            Err(why) => Err(format!("the JSON of the value {name:?} does not decode: {why}")),
        });
        self.write(name, json)
    }

    /// Removes a value of the state.
    pub fn clear(&self, name: &str) -> Call<()> {
        self.write(name, Ok(None))
    }

    /// Removes the state and the completed promises. The object then takes no space.
    pub fn clear_all(&self) -> Call<()> {
        self.operate(Ok(Kind::ClearState(Nothing {})))
    }

    fn write(&self, name: &str, value: Result<Option<Bytes>, String>) -> Call<()> {
        self.operate(value.map(|value| Kind::WriteState(State { name: name.into(), value, is_repeat: false })))
    }
}

/// A call that a run makes to a handler, with its options; see [`Run::handler`].
#[derive(Clone)]
#[must_use]
pub struct HandlerCall {
    run: Run,
    invoke: Invoke,
}

impl Run {
    /// Prepares a call of a handler of a durable object, or of a deployment's workflow. For a deployment's service, the
    /// key is empty. Calls and sends take effect exactly once, in the order in which they are first awaited.
    pub fn handler(&self, service: &str, key: &str, handler: &str) -> HandlerCall {
        let target = Some(HandlerName { service: service.into(), key: key.into(), handler: handler.into() });
        HandlerCall { run: self.clone(), invoke: Invoke { target, ..Invoke::default() } }
    }

    /// Waits for the result of an invocation.
    pub fn attach<T: DeserializeOwned + 'static>(&self, id: &str) -> Call<T> {
        let name = Some(InvocationName { id: id.into(), ..InvocationName::default() });
        self.operate(Ok(Kind::Attach(operation::Attach { name, is_peek: false })))
    }
}

impl HandlerCall {
    /// A second call of this handler with this key, from any caller, gets the first one's result.
    pub fn idempotency_key(mut self, key: &str) -> Self {
        self.invoke.idempotency_key = key.into();
        self
    }

    /// Has the call wait this long before it joins its object's queue. An object's send to itself is a reminder.
    pub fn delay(mut self, delay: Duration) -> Self {
        self.invoke.delay_ms = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX);
        self
    }

    /// Calls the handler, and waits for its result. Cancelling this run cancels the call. A call that would wait for its
    /// own caller's object fails, and names the cycle.
    pub fn call<T: DeserializeOwned + 'static>(&self, input: &impl Serialize) -> Call<T> {
        self.start(input, false)
    }

    /// Calls the handler without waiting for it, and returns the invocation id.
    pub fn send(&self, input: &impl Serialize) -> Call<String> {
        self.start(input, true)
    }

    fn start<T: DeserializeOwned + 'static>(&self, input: &impl Serialize, is_send: bool) -> Call<T> {
        let call = |input| operation::Call {
            invoke: Some(Invoke { input, ..self.invoke.clone() }),
            is_send,
            ..Default::default()
        };
        self.run.operate(self.run.0.encode(input).map(|input| Kind::Call(call(input))))
    }
}
