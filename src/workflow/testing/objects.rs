//! Durable objects in a test cluster.

use cairn_model::error::Reject;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{HandlerName, Invoke, reply};
use cairn_sdk::workflow::ObjectType;
use cairn_sdk::workflow::run::{decode, encode};
use cairn_state::command;
use cairn_state::workflow::object;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{READABLE, TestCluster};

impl TestCluster {
    /// Registers a kind of durable objects, like [`Host::object`](crate::workflow::Host::object).
    pub fn object(mut self, object: ObjectType) -> Self {
        let service = object.service.clone();
        self.handlers.insert((service.name.clone(), service.version), object.dispatcher());
        self.objects.retain(|other| (&other.name, other.version) != (&service.name, service.version));
        self.objects.push(service);
        self.deploy()
    }

    /// Calls a handler without waiting, and returns the id of the call's run, for [`Self::result`] and [`Self::cancel`].
    ///
    /// # Panics
    /// If the input cannot be encoded, or the cluster rejects the call.
    pub fn send(&mut self, object: &str, key: &str, handler: &str, input: impl Serialize) -> String {
        let target = Some(HandlerName { service: object.into(), key: key.into(), handler: handler.into() });
        let invoke = Invoke { target, input: encode(&input).expect("an input becomes JSON"), ..Invoke::default() };
        let id = self.invoke(invoke).unwrap_or_else(|reject| panic!("{object}/{key}/{handler}: {reject}"));
        if key.is_empty() { id } else { format!("{key}/{id}") }
    }

    fn invoke(&mut self, invoke: Invoke) -> Result<String, Reject> {
        self.keep_host();
        let id = [self.rng.bits(), self.rng.bits()].map(u64::to_be_bytes).concat().into();
        object::check_invoke(&invoke)?;
        match self.apply(Kind::Invoke(Invoke { id, ..invoke })) {
            Some(reply::Kind::Invoke(reply)) => Ok(reply.id),
            Some(reply::Kind::Rejection(it)) if let Some(reject) = command::reject(&it) => Err(reject),
            other => panic!("a call is answered with {other:?}"),
        }
    }

    /// Calls a handler, and drives the cluster until that has ended.
    ///
    /// # Errors
    /// See [`Self::result`].
    ///
    /// # Panics
    /// See [`Self::send`] and [`Self::result`].
    pub fn call<T: DeserializeOwned>(
        &mut self,
        object: &str,
        key: &str,
        handler: &str,
        input: impl Serialize,
    ) -> Result<T, String> {
        let id = self.send(object, key, handler, input);
        self.result(object, &id)
    }

    /// Reads a value of an object's state.
    ///
    /// # Panics
    /// If it is not a `T`.
    pub fn state<T: DeserializeOwned>(&self, object: &str, key: &str, name: &str) -> Option<T> {
        let (page, _) = object::state_page(&self.view().1, (object, key), name, 0).expect(READABLE);
        let value = page.into_iter().find(|it| it.name == name)?.value?;
        Some(decode(&value).unwrap_or_else(|why| panic!("{name} of {object}/{key}: {why}")))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use cairn_model::limits::{OBJECTS_BYTES_MAX, RESULTS_BYTES_MAX};
    use cairn_model::table::{Read as _, Table};
    use cairn_sdk::workflow::{Object, Stop};
    use cairn_state::table::ALL;

    use super::*;
    use crate::workflow::testing::seeds;

    const DAY: Duration = Duration::from_secs(86_400);

    async fn add(counter: Object, more: i64) -> Result<i64, Stop> {
        let total = counter.get("total").await?.unwrap_or(0) + more;
        counter.sleep(Duration::from_secs(1)).await?;
        counter.set("total", &total).await?;
        Ok(total)
    }

    async fn ask(counter: Object, mut keys: Vec<String>) -> Result<(), Stop> {
        let Some(key) = keys.pop() else { return Ok(()) };
        counter.handler("Counter", &key, "ask").call(&keys).await
    }

    fn counter() -> ObjectType {
        let clear = |counter: Object, (): ()| counter.clear_all();
        ObjectType::new("Counter", 1).exclusive("add", add).exclusive("ask", ask).exclusive("clear", clear)
    }

    fn add_once(cluster: &mut TestCluster, once: &str) -> Result<String, Reject> {
        let target = Some(HandlerName { service: "Counter".into(), key: "a".into(), handler: "add".into() });
        cluster.invoke(Invoke { target, input: "1".into(), idempotency_key: once.into(), ..Invoke::default() })
    }

    #[test]
    fn calls_take_turns_through_crashes() {
        seeds(20, |cluster| {
            let mut cluster = cluster.object(counter());
            let sent = [1, 10, 100].map(|more| cluster.send("Counter", "a", "add", more));
            assert_eq!(sent.map(|id| cluster.result("Counter", &id)), [Ok(1), Ok(11), Ok(111)]);
            assert_eq!([cluster.state("Counter", "a", "total"), cluster.state("Counter", "a", "s")], [Some(111), None]);
        });
    }

    #[test]
    fn a_cycle_is_named() {
        let failed = TestCluster::new(1).calm().object(counter()).call::<()>("Counter", "a", "ask", ["a", "b"]);
        assert!(failed.unwrap_err().contains("call cycle: Counter/a/ask -> Counter/b/ask -> Counter/a/ask"));
    }

    #[test]
    fn an_input_that_does_not_decode_fails_and_frees_the_object() {
        let mut cluster = TestCluster::new(1).calm().object(counter());
        assert!(cluster.call::<i64>("Counter", "a", "add", "one").unwrap_err().contains("does not decode"));
        assert_eq!(cluster.call("Counter", "a", "add", 1), Ok(1));
    }

    #[test]
    fn an_idempotency_key_outlasts_its_run_and_then_nothing_is_left() {
        let mut cluster = TestCluster::new(1).calm().object(counter());
        let first = add_once(&mut cluster, "k");
        cluster.run_for(DAY / 2);
        assert_eq!((cluster.view().0.runs_ended, add_once(&mut cluster, "k")), (0, first.clone()));
        cluster.run_for(DAY);
        assert_ne!(add_once(&mut cluster, "k"), first);
        assert_eq!(cluster.call("Counter", "a", "clear", ()), Ok(()));
        cluster.run_for(2 * DAY);
        for table in [Table::Objects, Table::Invocations, Table::CallEnds, Table::Runs] {
            cluster.view().1.scan(table, ALL, &mut |key, _| panic!("{table:?} has {key:?}")).unwrap();
        }
    }

    #[test]
    fn at_the_bounds_nothing_grows_and_the_rest_goes_on() {
        let mut cluster = TestCluster::new(1).calm().object(counter());
        let first = add_once(&mut cluster, "k");
        cluster.run_for(Duration::from_secs(5));
        let counters = cluster.state.head_mut().objects.get_or_insert_default();
        (counters.results_bytes, counters.state_bytes) = (RESULTS_BYTES_MAX, OBJECTS_BYTES_MAX);
        assert_eq!(add_once(&mut cluster, "k"), first);
        assert!(matches!(add_once(&mut cluster, "new"), Err(Reject::LimitReached { .. })));
        assert!(cluster.call::<i64>("Counter", "b", "add", 1).unwrap_err().contains("the bytes of all objects"));
        assert_eq!(cluster.call("Counter", "a", "add", 1), Ok(2));
        assert_eq!(cluster.call("Counter", "a", "clear", ()), Ok(()));
        assert_eq!(cluster.call("Counter", "b", "add", 1), Ok(1));
    }
}
