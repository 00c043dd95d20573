//! The shop's web server. Each cart is a virtual actor, and each order a run of the workflow in `orders.py`.
//!
//! `PUT /CART/ITEM` adds an item, and `POST /CART` orders them. Both may be repeated after any failure.

#![allow(clippy::disallowed_types, clippy::disallowed_methods)] // this program is not simulated

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use cairn::actor::{Activation, Actor, ActorError, Application, Context, Options, Setup, Strategy, Supervisor, System};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;

type Error = Box<dyn std::error::Error + Send + Sync>;

const PATH_BYTES_MAX: usize = 100;
const CART_IDLE: Duration = Duration::from_secs(30);

#[derive(Serialize, Deserialize)]
enum Message {
    Add(String),
    List,
    Clear,
}

struct Cart(BTreeSet<String>);

impl Actor for Cart {
    type Message = Message;
    type Reply = BTreeSet<String>;

    async fn handle(&mut self, message: Message, context: &mut Context<Self>) -> Result<Self::Reply, ActorError> {
        match message {
            Message::Add(item) => {
                self.0.insert(item);
                context.save(&self.0).await?;
            }
            Message::List => {}
            Message::Clear => {
                self.0.clear();
                context.delete_saved().await?;
            }
        }
        Ok(self.0.clone())
    }
}

async fn carts(setup: Setup) -> Result<Supervisor, ActorError> {
    let cart = |activation: Activation| async move { Ok(Cart(activation.saved()?.unwrap_or_default())) };
    setup.register_kind("cart", cart, Options::new().idle_timeout(CART_IDLE));
    Ok(Supervisor::new("carts", Strategy::OneForOne))
}

async fn answer(system: &System, method: &str, path: &str) -> Result<(StatusCode, String), Error> {
    let cart = |id: &str| system.actor::<Cart>(&format!("cart/{id}"));
    let is_valid =
        path.len() <= PATH_BYTES_MAX && path.chars().all(|it| it.is_ascii_alphanumeric() || "/-".contains(it));
    let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
    match (method, &parts[..]) {
        ("PUT", [id, item]) if is_valid => {
            let items = cart(id)?.ask(Message::Add((*item).into())).await?;
            Ok((StatusCode::OK, serde_json::to_string(&items)?))
        }
        ("POST", [id]) if is_valid => {
            let items = cart(id)?.ask(Message::List).await?;
            // A workflow runs once for each key, so a repeated request gets the first one's invoice.
            let client = system.client().ok_or("this node has no cluster")?;
            let invoice: u64 = match client.handler("Order", id, "run").call(&items).await? {
                Ok(invoice) => invoice,
                Err(failure) => return Ok((StatusCode::CONFLICT, failure.message)),
            };
            cart(id)?.ask(Message::Clear).await?;
            Ok((StatusCode::OK, invoice.to_string()))
        }
        _ => {
            let usage =
                format!("PUT /CART/ITEM or POST /CART, in at most {PATH_BYTES_MAX} letters, digits and hyphens");
            Ok((StatusCode::BAD_REQUEST, usage))
        }
    }
}

async fn respond(system: System, request: Request<Incoming>) -> Result<Response<String>, Infallible> {
    let (request, _) = request.into_parts();
    let answered = answer(&system, request.method.as_str(), request.uri.path()).await;
    let (status, text) = answered.unwrap_or_else(|error| (StatusCode::SERVICE_UNAVAILABLE, error.to_string()));
    let mut response = Response::new(text + "\n");
    *response.status_mut() = status;
    Ok(response)
}

async fn serve(listener: TcpListener, system: System) -> Result<(), Error> {
    loop {
        let (stream, _) = listener.accept().await?;
        let system = system.clone();
        let service = service_fn(move |request| respond(system.clone(), request));
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let listener = TcpListener::bind(std::env::args().nth(1).ok_or("usage: shop HOST:PORT")?).await?;
    let release = cairn::release::start("release.toml", [Application::new("carts", "1.0", carts).critical()]).await?;
    let system = release.system().clone();
    tokio::select! {
        failed = serve(listener, system) => failed,
        stopped = release.wait_for_shutdown() => Ok(stopped?),
    }
}
