//! A fake of the payment provider. It declines the customer `eve`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use cairn::machine::Machine;

use crate::Error;

/// The order of each charge, by its idempotency key.
#[derive(Clone, Default)]
pub struct Provider(pub Arc<Mutex<BTreeMap<String, String>>>);

impl Provider {
    pub async fn serve(self, machine: Machine, address: &str) -> Result<(), Error> {
        Ok(machine.serve(address, Router::new().route("/charges", post(charge)).with_state(self)).await?)
    }
}

async fn charge(State(provider): State<Provider>, headers: HeaderMap, order: String) -> StatusCode {
    let Some(Ok(key)) = headers.get("idempotency-key").map(|key| key.to_str()) else { return StatusCode::BAD_REQUEST };
    if order.starts_with("eve/") {
        return StatusCode::PAYMENT_REQUIRED;
    }
    provider.0.lock().expect("nothing panics while it holds the charges").insert(key.into(), order);
    tokio::time::sleep(Duration::from_millis(200)).await;
    StatusCode::OK
}
