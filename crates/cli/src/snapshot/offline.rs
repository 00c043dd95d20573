//! `cairn snapshot check` and `cairn snapshot salvage`, which build a state in a temporary directory.

use std::path::PathBuf;
use std::sync::Arc;

use cairn_drivers::DataDir;
use cairn_drivers::FreshDir;
use cairn_drivers::storage::{bundle, user_files};
use cairn_model::error::{Context as _, Fault};
use cairn_model::io::Disk;
use cairn_model::limits::FILE_PIECE_BYTES;
use cairn_node::storage::salvage::{self, Unusable};
use cairn_state::check::Report;
use cairn_state::progress::Position;
use clap::Args;

use super::file::{BackupFile, Encryption};
use super::view::FindingsView;
use super::{Source, Verified};
use crate::{Failure, Output, output};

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
            output::json(&FindingsView { file: file.to_string(), findings: &findings, finding_count: count })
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
    /// Use the last checkpoint alone, if the log is damaged. All later changes are lost. A member that was up to date
    /// at an orderly stop has none
    #[arg(long, conflicts_with = "skip")]
    state_only: bool,
    /// Save every row that decodes, although the state file is damaged beyond repair. What may be wrong or missing is listed
    #[arg(long)]
    accept_damage: bool,
    /// Leave out the programs and images that jobs need
    #[arg(long)]
    without_blobs: bool,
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
        self.report_damage(&member)?;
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
        self.write(&member, &mut file)?;
        let checked = file.finish()?;
        super::print(&self.file, &checked, output);
        let term = checked.term;
        tell!("its last entry has term {term}; among members, choose the highest term, and then the highest entry");
        if !member.is_consistent() {
            tell!("warning: its state is inconsistent; see: cairn snapshot check {}", self.file.display());
        }
        Ok(())
    }

    fn report_damage(&self, member: &salvage::Salvage) -> Result<(), Fault> {
        if member.has_lost_entries {
            tell!(
                "warning: this member's log was damaged, and may have lost acknowledged writes; try the other members, too"
            );
        }
        let Some(damage) = &member.damage else { return Ok(()) };
        tell!("warning: {damage}");
        let Report { findings, count } = &member.doubts;
        if *count == 0 {
            tell!("the state was recovered exactly, from the log or with its checksums");
            return Ok(());
        }
        for finding in findings {
            tell!("warning: {finding}");
        }
        if *count > findings.len() as u64 {
            tell!("warning: {} more findings are not shown", count - findings.len() as u64);
        }
        if self.accept_damage {
            return Ok(());
        }
        Err(Fault::new(
            "the state cannot be recovered exactly, so nothing was saved. Salvage another member, or save what is left with \
             --accept-damage",
        ))
    }

    /// Writes the state, and the blobs that it needs from the data directory.
    fn write(&self, member: &salvage::Salvage, file: &mut BackupFile<'_>) -> Result<(), Fault> {
        let blobs = if self.without_blobs { Ok(Vec::new()) } else { member.blobs() };
        let blobs = blobs.context(|| "list the blobs of its jobs; --without-blobs leaves them out".into())?;
        if blobs.is_empty() {
            return member.save(&mut |bytes| file.write(bytes));
        }
        // The state's length comes before the state.
        let mut length = 0;
        member.save(&mut |bytes| {
            length += bytes.len() as u64;
            Ok(())
        })?;
        file.write(&bundle::head(length))?;
        member.save(&mut |bytes| file.write(bytes))?;
        for blob in blobs {
            if let Some(path) = bundle::intact_blob(&self.data_dir, &blob.file.hash) {
                file.write(&bundle::frame(blob.file.hash.as_bytes()))?;
                for piece in user_files::pieces(&path, FILE_PIECE_BYTES) {
                    file.write(&bundle::frame(&piece.context(|| format!("read {}", path.display()))?))?;
                }
                file.write(&bundle::END)?;
            } else if !blob.is_for_revert {
                tell!(
                    "warning: {:.200} of {} is missing or damaged; run that from its file again",
                    blob.file.name,
                    blob.user
                );
                file.write(&bundle::frame(bundle::MISSING))?;
            }
        }
        file.write(&bundle::END)
    }

    fn open(&self, copy: &Arc<dyn Disk>) -> Result<salvage::Salvage, Fault> {
        if self.state_only {
            tell!("warning: --state-only leaves out the writes after the last checkpoint, also acknowledged ones");
            return salvage::Salvage::of_state(copy);
        }
        match salvage::Salvage::open(copy) {
            Ok(member) => Ok(member),
            Err(Unusable::Log(fault)) => Err(Fault::new(format!(
                "{fault}. Salvage another member, or give up the changes since the last checkpoint with --state-only"
            ))),
            Err(Unusable::State(fault)) => Err(fault),
        }
    }
}
