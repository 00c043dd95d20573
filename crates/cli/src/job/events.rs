//! `cairn events`.

use std::time::Duration;

use cairn_model::proto::v1::{Event, ListEvents};
use clap::Args;
use serde::Serialize;

use crate::units::{past_time, time_text, whole};
use crate::{Connection, Failure, Output, output};

/// Interval between polls for new events.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Options of `cairn events`.
#[derive(Args)]
pub struct EventsCommand {
    /// Only events about this job
    #[arg(long)]
    job: Option<String>,
    /// Number of recent events to show
    #[arg(long, default_value_t = 20, value_parser = whole::<u32>("number of events", 1..=100))]
    limit: u32,
    /// Only events from this time on: 2h for two hours ago, a local date and time, or RFC 3339
    #[arg(long, value_name = "TIME", value_parser = past_time)]
    since: Option<u64>,
    /// Only events up to this time
    #[arg(long, value_name = "TIME", value_parser = past_time, conflicts_with = "follow")]
    until: Option<u64>,
    /// Keep printing new events
    #[arg(short, long)]
    follow: bool,
}

impl EventsCommand {
    pub(crate) async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let client = connection.client()?;
        let job = self.job.clone().unwrap_or_default();
        let mut after = 0;
        let mut limit = self.limit;
        // Both times are the last millisecond of their second.
        let since_ms = self.since.map_or(0, |since| since - 999);
        let until_ms = self.until.map_or(0, |until| until + 1);
        if (1..=since_ms).contains(&until_ms) {
            let [since, until] = [since_ms, until_ms - 1].map(time_text);
            return Err(Failure::usage(format!("--since is {since}, which is later than --until, {until}")));
        }
        if since_ms + until_ms > 0 {
            client.check_format(cairn_model::rules::format::PROBLEMS).await?;
        }
        loop {
            // A follower's later polls have a position, and must get the oldest events after it.
            let since_ms = if after == 0 { since_ms } else { 0 };
            let asked = ListEvents { after, job: job.clone(), limit, since_ms, until_ms, ..ListEvents::default() };
            let events = client.list_events(asked).await?;
            after = events.last().map_or(after, |event| event.number);
            let is_first = std::mem::take(&mut limit) > 0;
            print_events(connection.output, &events, is_first && !self.follow);
            if !self.follow && since_ms > 0 && events.len() == self.limit as usize {
                tell!("there may be earlier events: --limit takes up to 100, and --until shows those before a time");
            }
            if !self.follow || output::unprinted().is_some() {
                return Ok(());
            }
            client.pause(POLL_INTERVAL).await;
        }
    }
}

#[derive(Serialize)]
struct EventView<'a> {
    number: u64,
    at_ms: u64,
    kind: &'a str,
    job: &'a str,
    task: u64,
    worker: u64,
    workflow: &'a str,
    run: &'a str,
    text: &'a str,
    code: Option<&'a str>,
    /// The keys depend on `code`.
    fields: Option<serde_json::Value>,
}

impl<'a> EventView<'a> {
    fn new(event: &'a Event) -> Self {
        let detail = event.detail.as_ref();
        Self {
            number: event.number,
            at_ms: event.at_ms,
            kind: &event.kind,
            job: &event.job,
            task: event.task,
            worker: event.worker,
            workflow: &event.workflow,
            run: &event.run,
            text: &event.text,
            code: detail.map(|detail| &*detail.code),
            fields: detail.and_then(|detail| serde_json::from_str(&detail.fields).ok()),
        }
    }
}

fn print_events(output: Output, events: &[Event], with_head: bool) {
    let row = |event: &Event| {
        vec![time_text(event.at_ms), event.job.clone(), output::cell(output, &event.kind), event.text.clone()]
    };
    match output {
        Output::Json if with_head => output::json_list(events.iter().map(EventView::new)),
        Output::Json => events.iter().for_each(|event| output::json_line(&EventView::new(event))),
        Output::Table if with_head => {
            output::table(output, &["TIME", "JOB", "EVENT", "WHAT"], &events.iter().map(row).collect::<Vec<_>>());
        }
        Output::Table => events.iter().for_each(|event| say!("{}", output::one_line(&row(event).join("  ")))),
        Output::Simple => events.iter().for_each(|event| output::simple(&row(event))),
    }
}
