//! Who may read a worker-only node's metrics. It has no table of tokens, so it asks a server. An outage of the servers is
//! when its metrics are needed most, so it then admits the tokens that a server has last accepted.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;

use cairn_model::time::Monotonic;
use cairn_sdk::client::ClientError;
use http::HeaderValue;
use xxhash_rust::xxh3::xxh3_128;

const TOKENS_MAX: usize = 32;
/// How long a server's word counts. The token may have expired since.
const MEMORY: Duration = Duration::from_secs(24 * 3_600);

/// The hashes of the tokens that were accepted, and when. The most recent is the last.
#[derive(Default)]
pub(crate) struct Scrapers(Mutex<VecDeque<(u128, Monotonic)>>);

impl Scrapers {
    /// Whether a token may read the metrics. `answer` is what a server has just said of that.
    pub(crate) fn admit(&self, token: Option<&HeaderValue>, answer: Result<bool, ClientError>, now: Monotonic) -> bool {
        let hash = xxh3_128(token.map_or(&[], HeaderValue::as_bytes));
        let mut accepted = self.0.lock().expect("no code panics while it holds the tokens");
        if let Err(ClientError::Unavailable(_) | ClientError::Unknown(_)) = answer {
            return accepted.iter().any(|(other, at)| *other == hash && now.since(*at) < MEMORY);
        }
        accepted.retain(|(other, _)| *other != hash);
        let is_accepted = answer.unwrap_or(false);
        if is_accepted {
            accepted.push_back((hash, now));
        }
        if accepted.len() > TOKENS_MAX {
            accepted.pop_front();
        }
        is_accepted
    }
}
