//! Members with an executor, which the benchmark's own program runs.

use std::path::Path;
use std::process::Command;

use cairn::executor::{Abort, CommandExecutor, Rows};
use cairn::node::{NodeBuilder, Origin, Role};

use super::program::Process;

/// Increments as many rows as its command says.
pub struct Counters;

impl CommandExecutor for Counters {
    const NAME: &'static str = "counters";
    const VERSION: u32 = 1;
    type Command = u32;
    type Reply = ();
    type Query = ();
    type Answer = ();
    type Error = ();

    fn apply(&self, rows: &mut Rows, count: u32) -> Result<(), Abort<()>> {
        for name in (0..count).map(|number| number.to_string()) {
            let before: u64 = rows.get(&name)?.unwrap_or(0);
            rows.put(&name, &(before + 1))?;
        }
        Ok(())
    }

    fn query(&self, _: &Rows, (): ()) -> Result<(), Abort<()>> {
        Ok(())
    }
}

pub fn start(dir: &Path, listen: &str, join: Option<&str>) -> Process {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.arg("--member").arg(dir).arg(listen).args(join);
    Process::start(command)
}

/// Runs a member with the arguments of [`start`].
#[tokio::main(flavor = "current_thread")]
pub async fn run(arguments: &[String]) {
    let origin = arguments.get(2).map_or(Origin::Bootstrap, |first| Origin::Join(vec![first.parse().unwrap()]));
    let builder = NodeBuilder::new(cairn::os::io(arguments[0].as_ref(), None).unwrap(), arguments[1].parse().unwrap());
    let _node = builder.origin(origin).role(Role::Server).executor(Counters).start().await.unwrap();
    std::future::pending().await
}
