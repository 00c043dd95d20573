//! The client of the tuple space.

use std::collections::VecDeque;
use std::time::Duration;

use cairn_model::proto::v1::change_tuples::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::find_tuples::Purpose;
use cairn_model::proto::v1::pattern_field::{Test, Type};
use cairn_model::proto::v1::settle_tuple::Verb;
use cairn_model::proto::v1::{self, PatternField, TupleField, query_reply, query_request, reply, tuple_field};
use cairn_model::rules::tuple;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{Client, ClientError, RETRY_PAUSE, unexpected};

/// How long one query waits at a member. It is below the timeout of an attempt.
const POLL: Duration = Duration::from_secs(2);

/// A named, replicated bag of tuples. All calls are linearizable, and changes take effect exactly once.
///
/// A tuple is anything that serializes to a JSON array of scalars. In a pattern, a scalar matches itself, null (`()` or
/// `None`) matches anything, and `{"type": "string"}` matches a type: `string`, `integer`, `number`, `boolean` or
/// `null`. The oldest match wins.
///
/// ```
/// # use std::time::Duration;
/// # async fn example(client: cairn_sdk::client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let jobs = client.tuples("jobs");
/// jobs.write(("resize", 7)).await?;
///
/// let (wait, hold) = (Duration::from_secs(30), Duration::from_secs(60));
/// let job = jobs.take_held(("resize", ()), wait, hold).await?.expect("it was written");
/// let (_, image): (String, u64) = job.decode()?;
/// assert_eq!(image, 7);
/// jobs.acknowledge(job.receipt()).await?; // without this, the tuple returns after a minute
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct TupleSpace {
    client: Client,
    name: String,
    /// Without its take.
    limit: Option<v1::TakeTupleWithLimit>,
}

/// A tuple of a [`TupleSpace`].
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Tuple {
    /// Grows in the order of writing.
    pub id: u64,
    /// JSON scalars.
    pub fields: Vec<Value>,
    /// How often it was taken, this take included.
    pub deliveries: u64,
}

/// Identifies one hold on a tuple. Its text is `ID.DELIVERY`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Receipt {
    id: u64,
    delivery: u64,
}

/// The tuples that match a pattern, in the order of writing; see [`TupleSpace::subscribe`].
pub struct Subscription {
    space: TupleSpace,
    find: v1::FindTuples,
    ready: VecDeque<v1::Tuple>,
}

impl Client {
    /// The tuple space of this name. It exists as long as it has tuples.
    pub fn tuples(&self, space: &str) -> TupleSpace {
        TupleSpace { client: self.clone(), name: space.into(), limit: None }
    }

    /// Lists the spaces that have tuples, and that the caller may read.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn tuple_spaces(&self) -> Result<Vec<v1::TupleSpaceRow>, ClientError> {
        match self.query(query_request::Kind::ListTupleSpaces(v1::ListTupleSpaces {})).await? {
            query_reply::Kind::ListTupleSpaces(reply) => Ok(reply.spaces),
            other => Err(unexpected(&other)),
        }
    }
}

impl TupleSpace {
    /// Limits the deliveries of this handle's takes. A match that was delivered `deliveries_max` times is not delivered
    /// again: the take moves it to the dead-letter `space`, without its time to live, and looks for the next.
    ///
    /// Such a take needs write permission for that space, and fails if that is full.
    #[must_use]
    pub fn with_dead_letters(self, space: &str, deliveries_max: u64) -> Self {
        Self {
            limit: Some(v1::TakeTupleWithLimit { take: None, deliveries_max, dead_letter_space: space.into() }),
            ..self
        }
    }

    /// Adds a tuple, and returns its id.
    ///
    /// # Errors
    /// See [`ClientError`]. `Invalid` unless it has 1 to 32 scalars and at most 64 KiB; `Rejected` if the space is full.
    pub async fn write(&self, tuple: impl Serialize) -> Result<u64, ClientError> {
        self.write_fields(fields("tuple", tuple, scalar)?, 0).await
    }

    /// Adds a tuple that is removed after `ttl` of cluster time, unless it is held then.
    ///
    /// # Errors
    /// See [`Self::write`].
    pub async fn write_expiring(&self, tuple: impl Serialize, ttl: Duration) -> Result<u64, ClientError> {
        self.write_fields(fields("tuple", tuple, scalar)?, millis(ttl)).await
    }

    async fn write_fields(&self, fields: Vec<TupleField>, ttl_ms: u64) -> Result<u64, ClientError> {
        Ok(self.change(Change::Write(v1::WriteTuple { fields, ttl_ms })).await?.unwrap_or_default().id)
    }

    /// Returns the oldest match, waiting up to `wait` for one.
    ///
    /// # Errors
    /// See [`ClientError`]. An outage is reported only if it lasts until the end of the wait.
    pub async fn read(&self, pattern: impl Serialize, wait: Duration) -> Result<Option<Tuple>, ClientError> {
        self.obtain(self.query(pattern, Purpose::Read)?, wait, 0).await
    }

    /// Removes and returns the oldest match, waiting up to `wait` for one.
    ///
    /// # Errors
    /// See [`Self::read`]. After `Unknown`, or if this future is dropped, a tuple may be lost: for work that must not
    /// be, use [`Self::take_held`].
    pub async fn take(&self, pattern: impl Serialize, wait: Duration) -> Result<Option<Tuple>, ClientError> {
        self.obtain(self.query(pattern, Purpose::Take)?, wait, 0).await
    }

    /// Hides the oldest match for `hold` and returns it. It becomes available again unless it is acknowledged in time.
    ///
    /// # Errors
    /// See [`Self::read`].
    pub async fn take_held(
        &self,
        pattern: impl Serialize,
        wait: Duration,
        hold: Duration,
    ) -> Result<Option<Tuple>, ClientError> {
        self.obtain(self.query(pattern, Purpose::Take)?, wait, millis(hold)).await
    }

    /// Removes a held tuple.
    ///
    /// # Errors
    /// See [`ClientError`]. `Rejected` if the hold has ended: another consumer may have the tuple.
    pub async fn acknowledge(&self, receipt: Receipt) -> Result<(), ClientError> {
        self.settle(receipt, Verb::Acknowledge, 0).await
    }

    /// Makes a held tuple available again.
    ///
    /// # Errors
    /// See [`Self::acknowledge`].
    pub async fn release(&self, receipt: Receipt) -> Result<(), ClientError> {
        self.settle(receipt, Verb::Release, 0).await
    }

    /// Ends a hold, and makes the tuple available again after `delay`. Until then it counts as held.
    ///
    /// # Errors
    /// See [`Self::acknowledge`].
    pub async fn release_after(&self, receipt: Receipt, delay: Duration) -> Result<(), ClientError> {
        let Receipt { id, delivery } = receipt;
        let delay_ms = if delay.is_zero() { 0 } else { millis(delay) };
        self.change(Change::Delay(v1::DelayTuple { id, delivery, delay_ms })).await.map(drop)
    }

    /// Removes a held tuple and adds `tuple` to `space`, or does neither. Returns the new tuple's id.
    ///
    /// # Errors
    /// See [`Self::acknowledge`] and [`Self::write`].
    pub async fn acknowledge_and_write(
        &self,
        receipt: Receipt,
        space: &str,
        tuple: impl Serialize,
    ) -> Result<u64, ClientError> {
        let Receipt { id, delivery } = receipt;
        let write = Some(v1::WriteTuple { fields: fields("tuple", tuple, scalar)?, ttl_ms: 0 });
        let forward = v1::ForwardTuple { id, delivery, space: space.into(), write };
        Ok(self.change(Change::Forward(forward)).await?.unwrap_or_default().id)
    }

    /// Keeps a tuple held for `hold` from now.
    ///
    /// # Errors
    /// See [`Self::acknowledge`].
    pub async fn extend(&self, receipt: Receipt, hold: Duration) -> Result<(), ClientError> {
        self.settle(receipt, Verb::Extend, millis(hold)).await
    }

    /// Counts the matches that are available.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn count(&self, pattern: impl Serialize) -> Result<u64, ClientError> {
        Ok(self.counts(pattern).await?.0)
    }

    /// Counts the matches that are available, and those that are held.
    #[doc(hidden)]
    pub async fn counts(&self, pattern: impl Serialize) -> Result<(u64, u64), ClientError> {
        let find = self.query(pattern, Purpose::Count)?;
        self.find(find).await.map(|reply| (reply.count, reply.held))
    }

    /// Subscribes to the matches that are written from now on, whether or not they are taken meanwhile.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn subscribe(&self, pattern: impl Serialize) -> Result<Subscription, ClientError> {
        let find = self.query(pattern, Purpose::Follow)?;
        let after = Some(self.find(find.clone()).await?.cursor);
        let find = v1::FindTuples { after, wait_ms: millis(self.poll()), ..find };
        Ok(Subscription { space: self.clone(), find, ready: VecDeque::new() })
    }

    fn poll(&self) -> Duration {
        POLL.min(self.client.attempt_timeout * 2 / 3)
    }

    fn query(&self, pattern: impl Serialize, purpose: Purpose) -> Result<v1::FindTuples, ClientError> {
        let pattern = fields("pattern", pattern, test)?;
        Ok(v1::FindTuples { space: self.name.clone(), pattern, purpose: purpose.into(), wait_ms: 0, after: None })
    }

    async fn find(&self, find: v1::FindTuples) -> Result<v1::FindTuplesReply, ClientError> {
        match self.client.query(query_request::Kind::FindTuples(find)).await? {
            query_reply::Kind::FindTuples(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    fn command(&self, change: Change) -> Result<Kind, ClientError> {
        let change = v1::ChangeTuples { space: self.name.clone(), change: Some(change) };
        tuple::check(&change).map_err(|reject| ClientError::Invalid(reject.to_string()))?;
        Ok(Kind::ChangeTuples(change))
    }

    async fn change(&self, change: Change) -> Result<Option<v1::Tuple>, ClientError> {
        match self.client.execute_supported(self.command(change)?).await? {
            reply::Kind::ChangeTuples(reply) => Ok(reply.tuple),
            other => Err(unexpected(&other)),
        }
    }

    async fn settle(&self, Receipt { id, delivery }: Receipt, verb: Verb, hold_ms: u64) -> Result<(), ClientError> {
        self.change(Change::Settle(v1::SettleTuple { id, delivery, verb: verb.into(), hold_ms })).await.map(drop)
    }

    /// Waits outside the log for a match. For a take, it then proposes; another taker may be faster.
    async fn obtain(&self, find: v1::FindTuples, wait: Duration, hold_ms: u64) -> Result<Option<Tuple>, ClientError> {
        let take = |from| {
            let take = v1::TakeTuple { pattern: find.pattern.clone(), hold_ms, from };
            match self.limit.clone() {
                Some(limit) => Change::TakeWithLimit(v1::TakeTupleWithLimit { take: Some(take), ..limit }),
                None => Change::Take(take),
            }
        };
        self.command(take(0))?;
        let clock = &self.client.io.clock;
        let until = clock.now() + wait;
        loop {
            let wait_ms = until.since(clock.now()).min(self.poll()).as_micros().div_ceil(1_000) as u64;
            let found = match self.find(v1::FindTuples { wait_ms, ..find.clone() }).await {
                Ok(reply) if find.purpose() == Purpose::Take && reply.count > 0 => {
                    match self.change(take(reply.cursor)).await {
                        // The match may have been a dead letter, with others behind it.
                        Ok(None) if self.limit.is_some() => continue,
                        taken => taken,
                    }
                }
                found => found.map(|mut reply| reply.tuples.pop()),
            };
            match found {
                Ok(None) if clock.now() < until => {}
                Err(ClientError::Unavailable(_)) if clock.now() < until => clock.sleep(RETRY_PAUSE).await,
                found => return found.map(|tuple| tuple.map(Tuple::of)),
            }
        }
    }
}

impl Subscription {
    /// Waits for the next tuple, across member failures. Cancel safe.
    ///
    /// # Errors
    /// `Rejected` if permission is denied, or if the subscriber fell so far behind that tuples may be missing: the
    /// space keeps its last 10,000 removed tuples, up to 16 MiB.
    pub async fn next(&mut self) -> Result<Tuple, ClientError> {
        loop {
            if let Some(tuple) = self.ready.pop_front() {
                return Ok(Tuple::of(tuple));
            }
            match self.space.find(self.find.clone()).await {
                Ok(reply) => (self.find.after, self.ready) = (Some(reply.cursor), reply.tuples.into()),
                Err(ClientError::Unavailable(_)) => self.space.client.pause(RETRY_PAUSE).await,
                Err(error) => return Err(error),
            }
        }
    }
}

impl Tuple {
    fn of(tuple: v1::Tuple) -> Self {
        let json = |field: TupleField| match field.value {
            Some(tuple_field::Value::String(text)) => text.into(),
            Some(tuple_field::Value::Integer(number)) => number.into(),
            Some(tuple_field::Value::Float(number)) => number.into(),
            Some(tuple_field::Value::Boolean(flag)) => flag.into(),
            None => Value::Null,
        };
        Self { id: tuple.id, fields: tuple.fields.into_iter().map(json).collect(), deliveries: tuple.deliveries }
    }

    /// Decodes the fields, for example into a Rust tuple.
    ///
    /// # Errors
    /// They do not have that type.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, serde_json::Error> {
        serde_json::from_value(Value::Array(self.fields.clone()))
    }

    /// The receipt of the [`TupleSpace::take_held`] that returned this tuple.
    pub fn receipt(&self) -> Receipt {
        Receipt { id: self.id, delivery: self.deliveries }
    }
}

impl std::fmt::Display for Receipt {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}", self.id, self.delivery)
    }
}

impl std::str::FromStr for Receipt {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse =
            |(id, delivery): (&str, &str)| Some(Self { id: id.parse().ok()?, delivery: delivery.parse().ok()? });
        text.split_once('.').and_then(parse).ok_or_else(|| format!("{text:?} is not a receipt, such as 12.1"))
    }
}

/// At least 1, because 0 means none.
fn millis(span: Duration) -> u64 {
    span.as_millis().try_into().unwrap_or(u64::MAX).max(1)
}

fn fields<T>(
    what: &str,
    array: impl Serialize,
    convert: fn(Value) -> Result<T, &'static str>,
) -> Result<Vec<T>, ClientError> {
    let invalid = |why: String| ClientError::Invalid(why);
    let Value::Array(values) = serde_json::to_value(array).map_err(|error| invalid(format!("the {what}: {error}")))?
    else {
        return Err(invalid(format!("a {what} is a JSON array, such as [\"resize\", 7]")));
    };
    let field = |(at, value)| convert(value).map_err(|why| invalid(format!("field {} of the {what} {why}", at + 1)));
    values.into_iter().enumerate().map(field).collect()
}

fn scalar(value: Value) -> Result<TupleField, &'static str> {
    use tuple_field::Value as Field;
    let value = match value {
        Value::Null => None,
        Value::Bool(flag) => Some(Field::Boolean(flag)),
        Value::String(text) => Some(Field::String(text)),
        Value::Number(number) => Some(match (number.as_i64(), number.as_f64().filter(|_| number.is_f64())) {
            (Some(integer), _) => Field::Integer(integer),
            // JSON does not tell 7.0 from 7.
            (_, Some(float)) if float.fract() == 0.0 && float.abs() < 2f64.powi(53) => Field::Integer(float as i64),
            (_, Some(float)) => Field::Float(float),
            (None, None) => return Err("is above 9223372036854775807"),
        }),
        Value::Array(_) | Value::Object(_) => return Err("is not a string, number, boolean or null"),
    };
    Ok(TupleField { value })
}

fn test(value: Value) -> Result<PatternField, &'static str> {
    let test = match value {
        Value::Null => None,
        Value::Object(object) => {
            let wanted = match object.get("type").and_then(Value::as_str).filter(|_| object.len() == 1) {
                Some("string") => Type::String,
                Some("integer") => Type::Integer,
                Some("number") => Type::Number,
                Some("boolean") => Type::Boolean,
                Some("null") => Type::Null,
                _ => {
                    return Err(r#"is not {"type": T} with T one of "string", "integer", "number", "boolean", "null""#);
                }
            };
            Some(Test::Type(wanted.into()))
        }
        value => Some(Test::Equals(scalar(value)?)),
    };
    Ok(PatternField { test })
}
