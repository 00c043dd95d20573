//! `/v1/secrets`.

use cairn_model::limits::SECRET_BYTES_MAX;
use cairn_model::proto::v1::change_secret::Verb;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{ChangeSecret, ListSecrets, NamespacePermission, SecretRow};
use cairn_model::rules::namespace;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::call::invalid;
use super::route::{Empty, Outcome, Request, ask};

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct OfNamespace {
    /// The namespace to list. Default: default.
    #[serde(default)]
    namespace: String,
}

#[derive(JsonSchema, Serialize)]
pub(super) struct Secrets {
    secrets: Vec<Secret>,
}

#[derive(JsonSchema, Serialize)]
struct Secret {
    /// NAMESPACE:NAME, or NAME in the namespace default.
    name: String,
    /// When it was last set, in Unix milliseconds.
    set_at_ms: u64,
    /// The public half of the key that opens it.
    sealing_key: String,
}

pub(super) async fn list(request: Request, OfNamespace { namespace }: OfNamespace) -> Outcome<Secrets> {
    let rows = ask!(request, ListSecrets(ListSecrets { namespace })).secrets;
    let shown = |SecretRow { name, set_at_ms, sealing_key, .. }| Secret { name, set_at_ms, sealing_key };
    Ok(Secrets { secrets: rows.into_iter().map(shown).collect() })
}

pub(super) async fn put(request: Request, _: Empty) -> Outcome<Empty> {
    let name = request.call.segment("secret");
    request.call.authorize(Some(namespace::of(&name)), NamespacePermission::Deploy).await?;
    let value = request.bytes(SECRET_BYTES_MAX).await?;
    if value.is_empty() {
        return Err(invalid("the body is empty; it must be the secret's value"));
    }
    request.idempotency.iter().for_each(|it| it.add_secret(&value));
    request.execute(Kind::ChangeSecret(ChangeSecret { name, value, ..ChangeSecret::default() })).await?;
    Ok(Empty {})
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Force {
    /// Delete it although a job uses it.
    #[serde(default)]
    force: bool,
}

pub(super) async fn delete(request: Request, Force { force }: Force) -> Outcome<Empty> {
    let name = request.call.segment("secret");
    let change = ChangeSecret { name, verb: Verb::Delete.into(), force, ..ChangeSecret::default() };
    request.execute(Kind::ChangeSecret(change)).await?;
    Ok(Empty {})
}
