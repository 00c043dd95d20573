//! A chat whose rooms are virtual actors. Run it on three nodes and kill any: its rooms continue on the others, with
//! every line that was acknowledged. A supervised screen on each node prints all rooms' lines.
//!
//! ```text
//! cairn dev                                                                          # in another terminal
//! CAIRN_RELEASE_NODE__NAME=chat1 cargo run --example chat examples/chat/release.toml # also chat2 and chat3
//! cairn actor ask room/lobby '{"Say": "hello"}'
//! cairn actor ask room/lobby '"History"'
//! cairn actor list
//! ```

use cairn::actor::{Activation, Actor, ActorError, Application, Child, Context, Options, Setup, Strategy, Supervisor};
use serde::{Deserialize, Serialize};

#[derive(Deserialize)]
struct Config {
    history: usize,
}

#[derive(Serialize, Deserialize)]
enum Request {
    Say(String),
    History,
}

/// If it fails, its next message activates it again from its saved lines.
struct Room {
    lines: Vec<String>,
}

impl Actor for Room {
    type Message = Request;
    type Reply = Vec<String>;

    async fn handle(&mut self, request: Request, context: &mut Context<Self>) -> Result<Vec<String>, ActorError> {
        let Request::Say(line) = request else { return Ok(self.lines.clone()) };
        let config = context.service::<Config>().ok_or(ActorError::new("the application provides its config"))?;
        self.lines.push(line.clone());
        self.lines.drain(..self.lines.len().saturating_sub(config.history));
        context.save(&self.lines).await?;
        // A screen that is slow or gone must not hold the room up.
        let system = context.system();
        for screen in system.group::<Screen>("screens")?.members() {
            let _ = system.actor::<Screen>(&screen)?.try_tell(format!("{}: {line}", context.address()));
        }
        Ok(vec![line])
    }
}

struct Screen;

impl Actor for Screen {
    type Message = String;
    type Reply = ();

    async fn started(&mut self, context: &mut Context<Self>) -> Result<(), ActorError> {
        Ok(context.system().group("screens")?.join(&context.me()).await?)
    }

    async fn handle(&mut self, line: String, _: &mut Context<Self>) -> Result<(), ActorError> {
        println!("{line}");
        Ok(())
    }
}

async fn chat(setup: Setup) -> Result<Supervisor, ActorError> {
    setup.provide(setup.config::<Config>()?);
    let room = |activation: Activation| async move { Ok(Room { lines: activation.saved()?.unwrap_or_default() }) };
    setup.register_kind("room", room, Options::new());
    Ok(Supervisor::new("chat", Strategy::OneForOne).child(Child::new("screen", || Screen)))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let file = std::env::args().nth(1).ok_or("usage: chat RELEASE_FILE")?;
    let release = cairn::release::start(file, [Application::new("chat", "1.0", chat).critical()]).await?;
    println!("{} is ready", release.system().name());
    Ok(release.wait_for_shutdown().await?)
}
