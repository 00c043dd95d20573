//! The names of workers in messages.

use std::time::Duration;

use cairn_model::rules::scheduling;
use cairn_sdk::client::Client;

/// Formats a worker's id.
pub type Titles<'a> = &'a dyn Fn(u64) -> String;

/// A worker's id for a message, with its name if that can be found.
pub async fn title(client: &Client, id: u64) -> String {
    titles(client).await(id)
}

/// Like [`title`], for many workers.
pub async fn titles(client: &Client) -> impl Fn(u64) -> String + use<> {
    // The command's own request reports an outage, and should not have to wait long for this one.
    let client = client.with_timeout(client.timeout().min(Duration::from_secs(2)));
    let workers = client.list_workers().await.unwrap_or_default();
    move |id| workers.iter().find(|it| it.id == id).map_or(id.to_string(), scheduling::title)
}
