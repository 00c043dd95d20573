//! The logins that Docker keeps in a credential store. skopeo reads `credHelpers` and plain logins, but not `credsStore`.

use std::collections::BTreeMap;
use std::io::{self, Seek, Write};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use cairn_sys::process::child::{memory_file, output_within};
use serde::Deserialize;
use serde_json::Value;

/// A keychain may ask its user for a password.
const HELPER_TIMEOUT: Duration = Duration::from_secs(60);
/// Docker Hub, as skopeo and as Docker name it.
pub(super) const HUB: &str = "docker.io";
const HUB_SERVER: &str = "https://index.docker.io/v1/";

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Config {
    auths: BTreeMap<String, Value>,
    creds_store: String,
    cred_helpers: BTreeMap<String, String>,
}

/// A helper's answer. With the user `<token>`, the secret is an identity token.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Login {
    pub(super) username: String,
    pub(super) secret: String,
}

/// The login for a registry, if Docker's configuration says that its store has one.
pub(super) fn find(host: &str) -> io::Result<Option<Login>> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let dir = variable("DOCKER_CONFIG").or_else(|| Some(variable("HOME")?.join(".docker")));
    let text = dir.and_then(|dir| std::fs::read(dir.join("config.json")).ok()).unwrap_or_default();
    let config: Config = serde_json::from_slice(&text).unwrap_or_default();
    let names = if host == HUB { [HUB_SERVER.into(), HUB.into()] } else { [host.into(), format!("https://{host}")] };
    let is_stored =
        |name: &&String| config.auths.get(*name).is_some_and(|it| it["auth"].as_str().is_none_or(str::is_empty));
    let has_store = !config.creds_store.is_empty() && !config.cred_helpers.contains_key(host);
    let Some(server) = names.iter().filter(|_| has_store).find(is_stored) else { return Ok(None) };
    let mut input = memory_file()?;
    input.write_all(server.as_bytes()).and_then(|()| input.rewind())?;
    let mut helper = Command::new(format!("docker-credential-{}", config.creds_store));
    let answer = output_within(helper.arg("get").stdin(input), HELPER_TIMEOUT)?;
    // The parser's error could quote the secret.
    serde_json::from_slice(&answer).map_err(|_| io::Error::other("its helper has printed no login"))
}
