//! `cairn deploy`.

use cairn_jobs::deploy::result_text;
use cairn_model::limits::DEPLOYS_KEPT;
use cairn_model::proto::v1::{Deploy, DeployState, ListDeploys};
use cairn_model::rules::{deploy, format, namespace};
use cairn_operate::compose::plan::project_of;
use cairn_operate::deploy::find;
use cairn_operate::job::POLL_INTERVAL;
use clap::{Args, Subcommand};
use serde::Serialize;

use crate::units::{time_text, whole};
use crate::{Connection, Failure, Output, output};

/// The exit status if a newer deploy has taken over.
pub(crate) const SUPERSEDED: i32 = 6;

const HEAD: [&str; 7] = ["ID", "BEGAN", "AUTHOR", "OF", "NOTE", "STATE", "RESULT"];

/// The commands for deploys.
#[derive(Subcommand)]
pub enum DeployCommand {
    /// List the newest deploys
    #[command(after_help = "Example:\n  cairn deploy list --limit 5")]
    List {
        /// Number of deploys to show
        #[arg(long, default_value_t = 20, value_parser = whole::<u32>("number of deploys", 1..=DEPLOYS_KEPT))]
        limit: u32,
    },
    /// Show a deploy
    #[command(after_help = "Example:\n  cairn deploy status shop:12 --wait")]
    Status {
        /// Its id, such as 12 or shop:12
        id: String,
        /// Wait for its result, and exit with 6 if it is superseded, or else with 1 unless it has succeeded
        #[arg(long)]
        wait: bool,
    },
}

/// The note of a deploy.
#[derive(Args)]
pub struct Note {
    /// Text that the cluster stores with this deploy, such as a commit; see `cairn deploy list`
    #[arg(long, default_value = "", hide_default_value = true, value_parser = parse_note, value_name = "TEXT")]
    pub(crate) note: String,
}

fn parse_note(text: &str) -> Result<String, String> {
    deploy::check_note(text).map(|()| text.into()).map_err(|reject| reject.to_string())
}

impl DeployCommand {
    /// Runs the command and returns the exit status.
    pub(crate) async fn run(&self, connection: &Connection) -> Result<i32, Failure> {
        let client = connection.client()?;
        client.check_format(format::DEPLOYS).await?;
        match self {
            Self::List { limit } => {
                let deploys = client.list_deploys(ListDeploys { id: String::new(), limit: *limit }).await?;
                match connection.output {
                    Output::Json => output::json_list(deploys.iter().map(DeployView::new)),
                    output => output::table(output, &HEAD, &Vec::from_iter(deploys.iter().map(row))),
                }
                Ok(0)
            }
            Self::Status { id, wait } => {
                let mut deploy = find(&client, id).await?;
                while *wait && !deploy.state().is_final() {
                    client.pause(POLL_INTERVAL).await;
                    deploy = find(&client, id).await?;
                }
                output::one(connection.output, &DeployView::new(&deploy), &HEAD, &row(&deploy));
                Ok(match deploy.state() {
                    DeployState::Superseded if *wait => SUPERSEDED,
                    state => i32::from(*wait && state != DeployState::Succeeded),
                })
            }
        }
    }
}

fn row(deploy: &Deploy) -> Vec<String> {
    let subject = match &deploy.change {
        Some(change) => format!("job {}", change.job),
        None if let Some(project) = project_of(namespace::split(&deploy.folder).1) => format!("project {project}"),
        None => format!("folder {}", deploy.folder),
    };
    let texts = [&deploy.author, &subject, &deploy.note, deploy.state().name(), &result_text(deploy)];
    let texts = texts.map(|text| if text.is_empty() { "-".into() } else { output::one_line(text).to_string() });
    [deploy.id.clone(), time_text(deploy.began_ms)].into_iter().chain(texts).collect()
}

#[derive(Serialize)]
struct DeployView<'a> {
    id: &'a str,
    author: &'a str,
    note: &'a str,
    folder: Option<&'a str>,
    job: Option<&'a str>,
    version: Option<u64>,
    run: Option<u64>,
    state: &'static str,
    result: Option<String>,
    began_ms: u64,
    ended_ms: Option<u64>,
}

impl<'a> DeployView<'a> {
    fn new(deploy: &'a Deploy) -> Self {
        let change = deploy.change.as_ref();
        Self {
            id: &deploy.id,
            author: &deploy.author,
            note: &deploy.note,
            folder: change.is_none().then_some(&deploy.folder),
            job: change.map(|change| &*change.job),
            version: change.map(|change| change.version),
            run: change.map(|change| change.run).filter(|run| *run > 0),
            state: deploy.state().name(),
            result: deploy.state().is_final().then(|| result_text(deploy)),
            began_ms: deploy.began_ms,
            ended_ms: deploy.state().is_final().then_some(deploy.ended_ms),
        }
    }
}
