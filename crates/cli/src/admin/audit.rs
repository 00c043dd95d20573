//! `cairn audit`.

use std::time::Duration;

use cairn_model::limits::AUDIT_PAGE_MAX;
use cairn_model::proto::v1::{AuditRecord, ListAudit};
use clap::Args;
use serde::Serialize;

use crate::units::{time_text, whole};
use crate::{Connection, Failure, Output, output};

/// Interval between polls for new records.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Options of `cairn audit`.
#[derive(Args)]
pub struct AuditCommand {
    /// Number of recent records to show
    #[arg(long, default_value_t = 20, value_parser = whole::<u32>("number of records", 1..=AUDIT_PAGE_MAX.into()))]
    limit: u32,
    /// Show all records after the one with this number; 0 shows all that are kept
    #[arg(long, conflicts_with = "limit", value_name = "NUMBER", value_parser = whole::<u64>("record number", 0..=u64::MAX))]
    after: Option<u64>,
    /// Keep printing new records
    #[arg(short, long)]
    follow: bool,
}

impl AuditCommand {
    pub(crate) async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let client = connection.client()?;
        let mut after = self.after;
        let mut records = Vec::new();
        while output::unprinted().is_none() {
            let page = client.list_audit(ListAudit { after, limit: after.map_or(self.limit, |_| 0) }).await?;
            if let Some((after, first)) = after.zip(page.first()).filter(|(after, it)| it.number > after + 1) {
                tell!("warning: the records {} to {} are no longer kept", after + 1, first.number - 1);
            }
            let is_last = after.is_none() || page.len() < AUDIT_PAGE_MAX as usize;
            after = page.last().map(|record| record.number).or(after).or(Some(0));
            match self.follow {
                true => page.iter().for_each(|record| print_line(connection.output, record)),
                false => records.extend(page),
            }
            match (is_last, self.follow) {
                (true, true) => client.pause(POLL_INTERVAL).await,
                (true, false) => break,
                (false, _) => {}
            }
        }
        match connection.output {
            _ if self.follow => {}
            Output::Json => output::json_list(records.iter().map(RecordView::new)),
            output => {
                let rows: Vec<_> = records.iter().map(row).collect();
                output::table(output, &["NUMBER", "TIME", "WHO", "ACTION", "TARGET", "DETAIL"], &rows);
            }
        }
        Ok(())
    }
}

fn print_line(output: Output, record: &AuditRecord) {
    match output {
        Output::Json => output::json_line(&RecordView::new(record)),
        Output::Table => say!("{}", row(record).join("  ")),
        Output::Simple => output::simple(&row(record)),
    }
}

#[derive(Serialize)]
struct RecordView<'a> {
    number: u64,
    at_ms: u64,
    user: &'a str,
    action: &'a str,
    target: &'a str,
    detail: &'a str,
}

impl<'a> RecordView<'a> {
    fn new(AuditRecord { number, at_ms, user, action, target, detail }: &'a AuditRecord) -> Self {
        Self { number: *number, at_ms: *at_ms, user, action, target, detail }
    }
}

/// Control characters are escaped, so that a recorded command cannot forge or hide a line.
fn row(AuditRecord { number, at_ms, user, action, target, detail }: &AuditRecord) -> Vec<String> {
    let plain = |it: char| if it.is_control() { it.escape_default().to_string() } else { it.into() };
    let texts = [user, action, target, detail].map(|text| text.chars().map(plain).collect());
    [number.to_string(), time_text(*at_ms)].into_iter().chain(texts).collect()
}
