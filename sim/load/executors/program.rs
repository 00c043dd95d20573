//! The executor of the load: a list of entries, in two versions that store different rows.

use cairn_model::executor::definition::{Abort, CommandExecutor};
use cairn_model::executor::rows::Rows;
use cairn_model::limits::EXECUTOR_KEY_BYTES_MAX;
use serde::{Deserialize, Serialize};

use crate::oracle::executors::Line;

pub(crate) struct Journal<const VERSION: u32>;

/// How a command ends, after its writes.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Ending {
    Commit,
    Reject,
    Panic,
    IgnoreError,
}

impl<const VERSION: u32> CommandExecutor for Journal<VERSION> {
    const NAME: &'static str = "journal";
    const VERSION: u32 = VERSION;
    const OLDEST_CALLER: u32 = 1;
    type Command = (u64, Ending);
    /// The position of the new line.
    type Reply = usize;
    /// The first position.
    type Query = usize;
    type Answer = Vec<Line>;
    type Error = ();

    fn apply(&self, rows: &mut Rows<'_>, (id, ending): (u64, Ending)) -> Result<usize, Abort<()>> {
        let position = rows.get("length")?.unwrap_or(0);
        rows.put("length", &(position + 1))?;
        rows.delete(&format!("end/{position}"))?;
        rows.put_bytes(&format!("end/{}", position + 1), format!("{} {}", rows.user(), rows.now_ms()))?;
        let ends = rows.scan_bytes("end/", "").count();
        rows.put(&format!("line/{position:06}"), &Line { id, version: VERSION, ends })?;
        match ending {
            Ending::Commit => {}
            Ending::Reject => return Err(Abort::Reject(())),
            // Unlike `panic!`, this prints nothing.
            Ending::Panic => std::panic::resume_unwind(Box::new(())),
            Ending::IgnoreError => drop(rows.get_bytes(&"k".repeat(EXECUTOR_KEY_BYTES_MAX + 1))),
        }
        Ok(position)
    }

    fn query(&self, rows: &Rows<'_>, first: usize) -> Result<Vec<Line>, Abort<()>> {
        rows.scan_from("line/", &format!("line/{first:06}")).map(|row| Ok(row?.1)).collect()
    }
}
