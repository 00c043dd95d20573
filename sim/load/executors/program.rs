//! The program of the load. Its executor is a list of lines, in two versions that store different rows. Its workflow
//! appends a line.

use std::time::Duration;

use cairn_model::executor::definition::{Abort, CommandExecutor};
use cairn_model::executor::rows::Rows;
use cairn_model::limits::EXECUTOR_KEY_BYTES_MAX;
use cairn_sdk::workflow::{Run, Stop};
use serde::{Deserialize, Serialize};

use crate::oracle::executors::Line;

/// The workflow whose runs each propose one command. A run has the id of its command.
pub(crate) const FOLLOW_UP: &str = "follow-up";

pub(crate) struct Journal<const VERSION: u32>;

/// Appends a line.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Append {
    pub(crate) id: u64,
    pub(crate) ending: Ending,
    /// How many events it emits. Each is the command's id, with a position among them.
    pub(crate) events: u64,
    /// The commands of the runs that it starts.
    pub(crate) follow_ups: Vec<Self>,
}

/// How a command ends, after its writes.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Ending {
    Commit,
    Reject,
    Panic,
    IgnoreError,
    StoreNan,
    /// It starts a further run, which the cluster refuses.
    StartUnserved,
}

impl<const VERSION: u32> CommandExecutor for Journal<VERSION> {
    const NAME: &'static str = "journal";
    const VERSION: u32 = VERSION;
    const OLDEST_CALLER: u32 = 1;
    type Command = Append;
    /// The position of the new line.
    type Reply = usize;
    /// The first position.
    type Query = usize;
    type Answer = Vec<Line>;
    type Error = ();

    fn apply(&self, rows: &mut Rows<'_>, command: Append) -> Result<usize, Abort<()>> {
        let Append { id, ending, events, follow_ups } = command;
        let position = rows.get("length")?.unwrap_or(0);
        rows.put("length", &(position + 1))?;
        rows.delete(&format!("end/{position}"))?;
        rows.put_bytes(&format!("end/{}", position + 1), format!("{} {}", rows.user(), rows.now_ms()))?;
        for part in 0..events {
            rows.emit(&(id, part))?;
        }
        for follow_up in &follow_ups {
            rows.start_workflow(FOLLOW_UP, &follow_up.id.to_string(), follow_up)?;
        }
        let ends = rows.scan_bytes("end/", "").count();
        let line = Line { id, version: VERSION, ends, user: rows.user().into(), last_event: rows.last_event() };
        rows.put(&format!("line/{position:06}"), &line)?;
        match ending {
            Ending::Commit => {}
            Ending::Reject => return Err(Abort::Reject(())),
            // Unlike `panic!`, this prints nothing.
            Ending::Panic => std::panic::resume_unwind(Box::new(())),
            Ending::IgnoreError => drop(rows.get_bytes(&"k".repeat(EXECUTOR_KEY_BYTES_MAX + 1))),
            Ending::StoreNan => rows.put("mean", &[f64::NAN])?,
            Ending::StartUnserved => rows.start_workflow("unserved", "1", &())?,
        }
        Ok(position)
    }

    fn query(&self, rows: &Rows<'_>, first: usize) -> Result<Vec<Line>, Abort<()>> {
        rows.scan_from("line/", &format!("line/{first:06}")).map(|row| Ok(row?.1)).collect()
    }
}

/// Returns the position of the command's line, unless the executor has rejected it.
pub(crate) async fn follow_up(run: Run, command: Append) -> Result<Option<usize>, Stop> {
    let position = run.propose::<Journal<1>>(command).await?.ok();
    // A host that is lost now leaves the call to a replay.
    run.sleep(Duration::from_secs(1)).await?;
    Ok(position)
}
