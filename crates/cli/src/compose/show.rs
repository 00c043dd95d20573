//! `cairn compose ps`, `logs` and `config`.

use std::collections::BTreeSet;

use cairn_compose::Project;
use cairn_compose::application::{Setting, select, services};
use cairn_jobs::status::{self, health, phase_name, stopped_state};
use cairn_model::error::Context as _;
use cairn_model::ids::TaskId;
use cairn_model::proto::v1::get_task::By;
use cairn_model::proto::v1::{GetJobReply, Task};
use cairn_model::rules::route::options_of;
use cairn_model::rules::task::{is_ended, name};
use cairn_operate::compose::{Cluster, ONE_OFF_INFIX};
use clap::Args;
use futures_util::future::join_all;
use serde::Serialize;
use serde_json::{Value, json};

use super::source::installed_builder;
use crate::progress::Stderr;
use crate::task::printer::{self, Printer, Selection};
use crate::task::show::show_from;
use crate::units::whole;
use crate::{Failure, Output, job, output};

/// The task of a job's newest run.
fn last_step(reply: &GetJobReply) -> Option<u64> {
    Some(reply.runs.last()?.steps.first()?.task).filter(|id| *id > 0)
}

#[derive(Args)]
pub(crate) struct Ps {
    /// Names of services [default: all]
    #[arg(value_name = "SERVICE")]
    names: Vec<String>,
    /// Include the services that have finished or are stopped
    #[arg(short, long)]
    all: bool,
    /// Print only the names of the instances
    #[arg(short, long)]
    quiet: bool,
    /// Print only the names of the services
    #[arg(long)]
    services: bool,
    /// The same as --output
    #[arg(long)]
    format: Option<Output>,
}

/// A line of `ps`: an instance, or a job that has none. A text that is missing is "-", in JSON too.
#[derive(Serialize)]
struct InstanceView {
    name: String,
    service: String,
    image: String,
    state: &'static str,
    worker: String,
    ports: String,
    version: u64,
}

impl InstanceView {
    fn row(self, format: Output) -> Vec<String> {
        let mut row = vec![self.name, self.service, self.image, self.state.into(), self.worker, self.ports];
        // Scripts count on the columns of `-o simple`.
        if format != Output::Simple {
            row.push(self.version.to_string());
        }
        row
    }
}

impl Ps {
    pub(super) async fn run(
        &self,
        cluster: &Cluster<'_>,
        project: Option<&Project>,
        format: Output,
    ) -> Result<(), Failure> {
        const HEAD: [&str; 7] = ["NAME", "SERVICE", "IMAGE", "STATE", "WORKER", "PORTS", "VERSION"];
        let client = &cluster.client;
        let format = self.format.unwrap_or(format);
        let title = crate::worker_names::titles(client, format).await;
        let mut rows = Vec::new();
        for (at, job) in cluster.named(&self.names)?.into_iter().enumerate() {
            let reply = client.get_job(&job).await?;
            if at == 0 {
                crate::job::warn_if_held(&reply);
            }
            let own = job.split(ONE_OFF_INFIX).next().unwrap_or(&job);
            let written = project.into_iter().flat_map(Project::services).find(|(it, _)| cluster.job_of(it) == own);
            let service = written.map_or(own.strip_prefix(&cluster.job_of("")).unwrap_or(own), |(name, _)| name);
            let mut tasks = reply.instances.clone();
            if let Some(id) = last_step(&reply) {
                tasks.extend(client.get_task(By::Id(id)).await?.found);
            }
            tasks.retain(|task| !is_ended(task));
            // An instance's row lacks its package, and may be of an older version.
            let image = |task: Option<&Task>| {
                let number = task.and_then(|task| task.instance.as_ref()).map(|instance| instance.version);
                let version = reply.versions.iter().rfind(|it| number.is_none_or(|number| it.version == number));
                version.and_then(|it| options_of(it.spec.as_ref()?)?.image()).map_or("-".into(), |it| it.name.clone())
            };
            let newest = reply.job.as_ref().map_or(0, |job| job.version);
            for task in &tasks {
                let state = if task.instance.is_some() { health(task).label() } else { phase_name(task.phase()) };
                let worker = task.attempts.last().map_or("-".into(), |attempt| title(attempt.worker));
                rows.push(InstanceView {
                    name: name(task).into(),
                    service: service.into(),
                    image: image(Some(task)),
                    state,
                    worker,
                    ports: ports(task),
                    version: task.instance.as_ref().map_or(newest, |instance| instance.version),
                });
            }
            let state = match (&reply.job, reply.runs.last()) {
                (Some(row), _) if row.stopped => stopped_state(row),
                (_, Some(run)) => status::run_phase_name(run.phase()),
                _ => "idle",
            };
            if tasks.is_empty() && (self.all || status::has_failed(&reply)) {
                rows.push(InstanceView {
                    name: client.qualified(&job),
                    service: service.into(),
                    image: image(None),
                    state,
                    worker: "-".into(),
                    ports: "-".into(),
                    version: newest,
                });
            }
        }
        if self.quiet || self.services {
            BTreeSet::from_iter(rows.iter().map(|row| if self.services { &row.service } else { &row.name }))
                .iter()
                .for_each(|it| say!("{it}"));
        } else if format == Output::Json {
            output::json(&rows);
        } else {
            output::table(format, &HEAD, &Vec::from_iter(rows.into_iter().map(|it| it.row(format))));
        }
        Ok(())
    }
}

fn ports(task: &Task) -> String {
    let options = task.options.clone().unwrap_or_default();
    let ports = task.instance.iter().flat_map(|instance| &instance.ports).map(|port| {
        let (outer, inner) = options.published(&port.name, port.number as u16);
        format!("{}:{}->{inner}/{}", outer.address, outer.number, if outer.is_udp { "udp" } else { "tcp" })
    });
    ports.reduce(|all, one| format!("{all},{one}")).unwrap_or("-".into())
}

#[derive(Args)]
pub(crate) struct Logs {
    /// Names of services [default: all]
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Follow the output
    #[arg(short, long)]
    follow: bool,
    /// Start with this many lines from the end of each instance; -n is the namespace
    #[arg(long, value_name = "LINES", default_value = "all")]
    tail: String,
    /// Print what was written since then, also by earlier attempts: 2h, 2026-05-01 or 2026-05-01T12:00Z
    #[arg(long, value_name = "TIME", value_parser = printer::since)]
    since: Option<u32>,
    /// Begin each line with its time, in UTC
    #[arg(short, long)]
    timestamps: bool,
    /// Do not begin each line with its instance
    #[arg(long)]
    no_log_prefix: bool,
    /// Accepted for Docker's sake: this is the default
    #[arg(long)]
    no_color: bool,
}

impl Logs {
    pub(super) async fn run(&self, cluster: &Cluster<'_>) -> Result<i32, Failure> {
        let client = &cluster.client;
        let tail = (self.tail != "all").then(|| whole::<usize>("number of lines", 0..=1_000_000)(&self.tail));
        let tail = tail.transpose().map_err(|why| Failure::usage(format!("--tail: {why}")))?;
        let Self { follow, since, timestamps, .. } = *self;
        let selection = Selection { follow, tail, since, timestamps, previous: false, hides_names: self.no_log_prefix };
        let print = async |name: &String| {
            let reply = client.get_job(name).await?;
            if cluster.jobs[name].service.is_some() {
                let has_ended =
                    reply.job.as_ref().is_some_and(|job| job.stopped) && reply.instances.iter().all(is_ended);
                let selection =
                    Selection { follow: follow && !has_ended, previous: has_ended && since.is_none(), ..selection };
                job::logs::logs(client, name, reply, selection).await
            } else if let Some(id) = last_step(&reply) {
                show_from(client, TaskId(id), None, Printer::new(selection, Some(name))).await
            } else {
                Ok(())
            }
        };
        let jobs = cluster.named(&self.services)?;
        let mut status = 0;
        for together in jobs.chunks(if follow { usize::MAX } else { 1 }) {
            let each = async |name: &String| print(name).await.inspect_err(|failure| tell!("error: {name}: {failure}"));
            status |= i32::from(join_all(together.iter().map(each)).await.iter().any(Result::is_err));
        }
        Ok(status)
    }
}

#[derive(Args)]
pub(crate) struct Config {
    /// Names of services [default: all of the active profiles]
    #[arg(value_name = "SERVICE")]
    names: Vec<String>,
    /// Only check the file
    #[arg(short, long, group = "part")]
    quiet: bool,
    /// Print only the names of the services
    #[arg(long, group = "part")]
    services: bool,
    /// Print only the names of the volumes
    #[arg(long, group = "part")]
    volumes: bool,
    /// Print only the names of the images
    #[arg(long, group = "part")]
    images: bool,
    /// Print only the names of the profiles
    #[arg(long = "profiles", group = "part")]
    lists_profiles: bool,
    /// Format of the document
    #[arg(long, default_value = "yaml", value_parser = ["yaml", "json"])]
    format: String,
}

impl Config {
    pub(super) fn run(&self, mut project: Project, format: Output) -> Result<(), Failure> {
        project.activate(&self.names)?;
        let all = services(&project, &mut Setting::default(), installed_builder(), &Stderr, false)?;
        project.unset_variables().iter().for_each(|name| tell!("warning: ${name}: not set, so an empty text is used"));
        let services = select(&all, &self.names, false);
        let mut document = Value::from(project.document.clone());
        document["name"] = json!(project.docker_name);
        document["services"] = services.iter().map(|it| (&*it.name, document["services"][&it.name].clone())).collect();
        let members = |key: &str| document[key].as_object().into_iter().flatten();
        let names: BTreeSet<&str> = if self.services || self.volumes {
            members(if self.services { "services" } else { "volumes" }).map(|(name, _)| &**name).collect()
        } else if self.images {
            members("services").filter_map(|(_, service)| service["image"].as_str()).collect()
        } else if self.lists_profiles {
            project
                .services()
                .filter_map(|(_, it)| it["profiles"].as_array())
                .flatten()
                .filter_map(Value::as_str)
                .collect()
        } else if self.quiet {
            BTreeSet::new()
        } else {
            escape_dollars(&mut document);
            if self.format == "json" || format == Output::Json {
                output::json(&document);
            } else {
                let text = serde_saphyr::to_string(&document).map_err(|error| error.to_string());
                let text = text.context(|| "write YAML".into())?;
                output::value(text.strip_suffix('\n').unwrap_or(&text).as_bytes());
            }
            return Ok(());
        };
        names.iter().for_each(|name| say!("{name}"));
        Ok(())
    }
}

/// Makes an interpolated document mean the same when it is read again.
fn escape_dollars(value: &mut Value) {
    match value {
        Value::String(text) => *text = text.replace('$', "$$"),
        Value::Array(items) => items.iter_mut().for_each(escape_dollars),
        Value::Object(map) => map.values_mut().for_each(escape_dollars),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}
