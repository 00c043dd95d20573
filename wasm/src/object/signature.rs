//! Verifies that a request is from the cluster: a JSON Web Token, signed with Ed25519, for the request's path.

use std::time::SystemTime;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use hyper::http::request::Parts;
use ring::signature::{ED25519, UnparsedPublicKey};
use serde::Deserialize;
use wasmtime::{Result, format_err};

use crate::plan::Plan;

/// The task's variable with the output of `cairn deployment key`.
pub(super) const VARIABLE: &str = "CAIRN_DEPLOYMENT_KEY";
const HEADER: &str = "x-restate-jwt-v1";

pub(super) struct Key(UnparsedPublicKey<Vec<u8>>);

#[derive(Deserialize)]
struct Claims {
    aud: String,
    /// In Unix seconds.
    exp: u64,
}

impl Key {
    pub(super) fn of(plan: &Plan) -> Result<Option<Self>> {
        let Some(text) = plan.variables.get(VARIABLE) else { return Ok(None) };
        let bytes = text.trim().strip_prefix("publickeyv1_").and_then(|key| bs58::decode(key).into_vec().ok());
        let wrong = || format_err!("{VARIABLE} is not the output of `cairn deployment key`");
        Ok(Some(Self(UnparsedPublicKey::new(&ED25519, bytes.filter(|bytes| bytes.len() == 32).ok_or_else(wrong)?))))
    }

    pub(super) fn has_signed(&self, request: &Parts) -> bool {
        let claims = || {
            let (signed, signature) = request.headers.get(HEADER)?.to_str().ok()?.rsplit_once('.')?;
            self.0.verify(signed.as_bytes(), &BASE64.decode(signature).ok()?).ok()?;
            serde_json::from_slice::<Claims>(&BASE64.decode(signed.split_once('.')?.1).ok()?).ok()
        };
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        claims().is_some_and(|claims| claims.aud == request.uri.path() && now <= claims.exp)
    }
}
