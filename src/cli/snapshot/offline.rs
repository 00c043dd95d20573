//! `cairn snapshot check` and `cairn snapshot salvage`, which build a state in a temporary directory.

use std::path::PathBuf;
use std::sync::Arc;

use cairn_cli::{Failure, Output, output, say, tell};
use cairn_drivers::DataDir;
use cairn_drivers::FreshDir;
use cairn_model::error::{Context as _, Fault};
use cairn_model::io::Disk;
use cairn_node::salvage::{self, Unusable};
use cairn_state::check::Report;
use cairn_state::progress::Position;
use clap::Args;
use serde_json::json;

use super::file::{BackupFile, Encryption};
use super::{Source, Verified};

const REMEDY: &str =
    "The backup can be restored. To correct its cluster's jobs, runs and objects: cairn cluster repair";

pub(super) fn check(source: &Source, output: Output) -> Result<(), Failure> {
    let (file, identities) = (source.file.display(), source.identities()?);
    if let Verified::Etcd(_) = source.verify(&identities)? {
        return Err(Failure::usage(format!("{file} is a snapshot of etcd; verify it with `cairn snapshot status`")));
    }
    let scratch = FreshDir::new()?;
    let report = salvage::check_backup(Arc::new(DataDir::open(scratch.path())?), &mut source.open_state(&identities)?);
    let Report { findings, count } = report.map_err(|error| super::unusable(&source.file, error))?;
    match output {
        Output::Json => {
            output::json(&json!({ "file": file.to_string(), "findings": findings, "finding_count": count }))
        }
        Output::Table if count == 0 => say!("{file}: whole and consistent"),
        Output::Table | Output::Simple => findings.iter().for_each(|finding| say!("{finding}")),
    }
    if count == 0 {
        Ok(())
    } else {
        Err(Failure::Refused(format!("{file} is inconsistent (findings: {count}). {REMEDY}")))
    }
}

#[derive(Args)]
pub struct Salvage {
    /// The backup to write
    file: PathBuf,
    /// The data directory of the stopped member
    #[arg(long)]
    data_dir: PathBuf,
    /// Leave out an entry of the log, or one command of it; may be repeated. Its effect is lost, even if another member
    /// has acknowledged it
    #[arg(long, value_name = "INDEX[:NUMBER]")]
    skip: Vec<Position>,
    /// Use the last checkpoint alone, if the log is damaged. All later changes are lost
    #[arg(long, conflicts_with = "skip")]
    state_only: bool,
    #[command(flatten)]
    encryption: Encryption,
}

impl Salvage {
    pub(super) fn run(&self, output: Output) -> Result<(), Failure> {
        let what = || format!("salvage {}", self.data_dir.display());
        let recipients = self.encryption.recipients()?;
        // Fail early, but leave no partial file if the replay ends the process.
        drop(BackupFile::create(&self.file, &[])?);
        let scratch = FreshDir::new()?;
        let mut copy = DataDir::open(scratch.path())?;
        copy.copy_member(&self.data_dir).context(what)?;
        let copy: Arc<dyn Disk> = Arc::new(copy);
        let mut member = self.open(&copy).context(what)?;
        let describe =
            |skip: &Position| member.describe(*skip).map_err(|why| Failure::usage(format!("--skip {skip}: {why}")));
        for command in self.skip.iter().map(describe).collect::<Result<Vec<_>, _>>()?.concat() {
            tell!("skipping {command}");
        }
        if let Some(position) =
            Position::noted(&*copy).filter(|noted| self.skip.iter().all(|it| it.index != noted.index))
            && let Ok(commands) = member.describe(position)
        {
            tell!("warning: the member ended while it applied {}", commands.join(", "));
            tell!("if this command ends there too, delete {}, and add: --skip {position}", scratch.path().display());
        }
        member.replay(&self.skip).context(what)?;
        let mut file = BackupFile::create(&self.file, &recipients)?;
        member.save(&mut |bytes| file.write(bytes))?;
        let checked = file.finish()?;
        super::print(&self.file, &checked, output);
        let term = checked.term;
        tell!("its last entry has term {term}; among members, choose the highest term, and then the highest entry");
        if !member.is_consistent() {
            tell!("warning: its state is inconsistent; see: cairn snapshot check {}", self.file.display());
        }
        Ok(())
    }

    fn open(&self, copy: &Arc<dyn Disk>) -> Result<salvage::Salvage, Fault> {
        if self.state_only {
            return salvage::Salvage::of_state(copy);
        }
        match salvage::Salvage::open(copy) {
            Ok((member, replaced)) => {
                if let Some(fault) = replaced {
                    tell!("warning: applying the whole log, because the state is unusable: {fault}");
                }
                Ok(member)
            }
            Err(Unusable::Log(fault)) => Err(Fault::new(format!(
                "{fault}. Salvage another member, or give up the changes since the last checkpoint with --state-only"
            ))),
            Err(Unusable::State(fault)) => Err(fault),
        }
    }
}
