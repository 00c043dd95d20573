//! Scripts as the handlers of a Rust host's object.

use std::sync::Arc;
use std::time::Duration;

use cairn_sdk::workflow::{Call, HandlerCall, Object, ObjectType, SharedObject, Stop};

use super::script::{ATTEMPTS, JAR, KEYS, LOG, Op, PATIENCE_MS, Script};
use crate::oracle::objects::Ledger;

pub(super) fn object(ledger: &Arc<Ledger>) -> ObjectType {
    let (one, other) = (ledger.clone(), ledger.clone());
    ObjectType::new(JAR, 1)
        .exclusive("run", move |object, script| exclusive(object, script, one.clone()))
        .shared("look", move |object, script| shared(object, script, other.clone()))
        .idempotency_retention(Duration::from_secs(7 * 86_400))
}

/// Repeats a call that a cancellation has interrupted, and notes that.
async fn surely<T>(is_cancelled: &mut bool, call: impl Fn() -> Call<T>) -> Result<T, Stop> {
    loop {
        match call().await {
            Err(Stop::Cancelled) => *is_cancelled = true,
            result => return result,
        }
    }
}

async fn log(object: &Object, number: i64, is_cancelled: &mut bool) -> Result<(), Stop> {
    let mut log: Vec<i64> = surely(is_cancelled, || object.get(LOG)).await?.unwrap_or_default();
    log.push(number);
    surely(is_cancelled, || object.set(LOG, &log)).await
}

async fn exclusive(object: Object, script: Script, ledger: Arc<Ledger>) -> Result<i64, Stop> {
    let (id, mut is_cancelled) = (script.id, false);
    ledger.note_attempt(&script, object.id(), None);
    log(&object, id, &mut is_cancelled).await?;
    let result = if is_cancelled { Err(Stop::Cancelled) } else { shared((*object).clone(), script, ledger).await };
    log(&object, -id, &mut is_cancelled).await?;
    result
}

async fn shared(object: SharedObject, script: Script, ledger: Arc<Ledger>) -> Result<i64, Stop> {
    ledger.note_attempt(&script, object.id(), None);
    for (at, op) in script.ops.iter().enumerate() {
        let result = match perform(&object, (script.id, at), op, &ledger).await {
            Err(Stop::Failed(why)) => Err(if why.contains("call cycle") { 508 } else { 500 }),
            other => Ok(other?),
        };
        ledger.note_result(&script, at, result);
    }
    Ok(script.id)
}

async fn perform(object: &SharedObject, (id, at): (i64, usize), op: &Op, ledger: &Ledger) -> Result<String, Stop> {
    let handler = |callee: &Script| -> HandlerCall {
        let (service, key, handler) = callee.names();
        object.handler(service, &key, handler)
    };
    let (number, none) = (|number: i64| number.to_string(), |()| String::new());
    ledger.asks(id, at, op);
    match op {
        Op::Sleep(span_ms) => object.sleep(Duration::from_millis(*span_ms)).await.map(none),
        Op::Block => object.signal("never").await.map(none),
        Op::Step => object.step("step", async |_| Ok::<_, String>(ledger.unique())).await.map(number),
        Op::FailingStep => {
            object.step("fails", async |_| Err::<(), _>("it always fails")).attempts(ATTEMPTS).await.map(none)
        }
        Op::Put => object.put(format!("{KEYS}{id}/{at}"), "").await.map(|revision| revision.to_string()),
        Op::Call(callee) | Op::Cycle(callee) => handler(callee).call(callee).await.map(number),
        Op::Send(callee, delay_ms) => handler(callee).delay(Duration::from_millis(*delay_ms)).send(callee).await,
        Op::Abandon(callee) => tokio::select! {
            biased;
            result = handler(callee).call(callee) => result.map(number),
            slept = object.sleep(Duration::from_millis(PATIENCE_MS)) => slept.map(none),
        },
        Op::Twice(callee) => {
            let handler = handler(callee).idempotency_key(&callee.id.to_string());
            handler.send(callee).await?;
            handler.call(callee).await.map(number)
        }
        Op::Promise(callee) => {
            handler(callee).send(callee).await?;
            object.promise(&callee.id.to_string()).await.map(number)
        }
        Op::Resolve(name) => object.resolve_promise(&name.to_string(), name).await.map(none),
        Op::Race(_)
        | Op::Awakeable(_)
        | Op::Complete(_)
        | Op::Misbehave(_)
        | Op::Error(_)
        | Op::Timeouts(_)
        | Op::Suspends => {
            unreachable!("only deployments get {op:?}")
        }
    }
}
