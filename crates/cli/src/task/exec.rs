//! `cairn task exec`.

use std::io::Write as _;

use cairn_model::error::Context;
use cairn_model::proto::v1::exit::Reason;
use cairn_model::proto::v1::{ContainerCommand, ExecInput, ExecOutput, ExecStart, Exit, TaskPhase};
use cairn_model::rules::task::current;
use cairn_sdk::client::Client;
use cairn_sys::terminal::console::{self, Keys};
use clap::Args;
use tokio::sync::mpsc;

use super::{LOST, NOT_STARTED, find, name};
use crate::{Failure, output};

/// The arguments of `exec`.
#[derive(Args)]
pub struct Exec {
    /// Name or id of the task; an instance of a service is called web/0
    pub(crate) task: String,
    /// Give the command no terminal [default: it gets one if standard input and output are terminals]
    #[arg(short = 'T', long)]
    pub(crate) no_terminal: bool,
    /// Command to run, with its arguments
    #[arg(last = true, required = true)]
    pub(crate) command: Vec<String>,
    /// Its own command is ignored.
    #[arg(skip)]
    pub(crate) settings: ContainerCommand,
}

impl Exec {
    pub(crate) async fn run(&self, client: &Client) -> Result<i32, Failure> {
        let (task, _) = find(client, &self.task).await?;
        let Some(attempt) = current(&task).filter(|_| task.phase() == TaskPhase::Running) else {
            return Err(Failure::Refused(format!("{0} is not running; see: cairn task status {0}", name(&task))));
        };
        if task.instance.as_ref().is_some_and(|instance| instance.silent) {
            let text = format!(
                "{} is on worker {}, which is unreachable; see: cairn worker list",
                name(&task),
                crate::worker_names::title(client, attempt.worker).await
            );
            return Err(Failure::Refused(text));
        }
        let terminal = console::size().filter(|_| !self.no_terminal);
        let term = std::env::var("TERM").unwrap_or_default();
        let mut start = ExecStart { task: task.id, token: attempt.token, terminal, term, ..ExecStart::default() };
        if self.settings == ContainerCommand::default() {
            start.command.clone_from(&self.command);
        } else {
            start.in_container = Some(ContainerCommand { command: self.command.clone(), ..self.settings.clone() });
        }
        let (input, mut replies) = client.exec(start).await?;
        let keys = Keys::take_all(terminal.is_some()).context(|| "read standard input".into())?;
        let receive = async {
            while let Some(ExecOutput { record, exit }) = replies.message().await? {
                match record {
                    // A closed standard error must not stop the command.
                    Some(record) if record.stderr => drop(std::io::stderr().lock().write_all(&record.data)),
                    Some(record) => output::print(&record.data),
                    None => {}
                }
                if exit.is_some() || output::unprinted().is_some() {
                    return Ok(exit);
                }
            }
            Err(tonic::Status::aborted("the call has ended"))
        };
        let ended = tokio::select! {
            biased;
            ended = receive => ended,
            () = send(keys, &input, terminal.is_some()) => unreachable!("it waits for ever"),
        };
        match ended {
            Ok(None) => Ok(output::status()),
            Ok(Some(exit)) if exit.reason() == Reason::NotStarted => {
                tell!("error: the command was not started: {}", exit.message);
                Ok(NOT_STARTED)
            }
            Ok(Some(Exit { code, signal, .. })) => Ok(code.or(signal.map(|signal| 128 + signal)).unwrap_or(1)),
            Err(status) if matches!(status.code(), tonic::Code::NotFound | tonic::Code::FailedPrecondition) => {
                Err(Failure::Refused(format!("{}: {}", name(&task), status.message())))
            }
            Err(status) => {
                tell!("error: the connection to {} was lost: {}", name(&task), status.message());
                Ok(LOST)
            }
        }
    }
}

/// Passes on standard input and changes of the terminal's size, until it is dropped.
async fn send(mut keys: Keys, input: &mpsc::Sender<ExecInput>, has_terminal: bool) {
    let typed = async {
        while let Some(data) = keys.next().await {
            let _ = input.send(ExecInput { data, ..ExecInput::default() }).await;
        }
        let _ = input.send(ExecInput { is_end: true, ..ExecInput::default() }).await;
    };
    let resized = async {
        let Some(mut resizes) = has_terminal.then(console::resizes).flatten() else { return };
        while resizes.recv().await.is_some() {
            let _ = input.send(ExecInput { size: console::size(), ..ExecInput::default() }).await;
        }
    };
    tokio::join!(typed, resized);
    std::future::pending().await
}
