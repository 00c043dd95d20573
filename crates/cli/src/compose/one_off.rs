//! `cairn compose exec` and `run`: a command in a service's container, or in a new one like it.

use std::io::IsTerminal as _;

use cairn_compose::application::select;
use cairn_compose::images::{Builder, Policy};
use cairn_compose::job_file::OF_SERVICES;
use cairn_compose::service::{Service, as_text};
use cairn_model::ids::TaskId;
use cairn_model::limits::INSTANCES_MAX;
use cairn_model::proto::v1::get_task::By;
use cairn_model::proto::v1::{ContainerCommand, JobSpec, TaskPhase};
use cairn_model::rules::task::is_ended;
use cairn_operate::compose::prepare::{Choices, Preparation};
use cairn_operate::compose::up::run_all;
use cairn_operate::compose::{Cluster, ONE_OFF_INFIX};
use cairn_operate::job::POLL_INTERVAL;
use cairn_sdk::client::Client;
use clap::Args;
use serde_json::{Value, json};

use super::source::{Defaults, Source, builder, installed_builder, read_cluster};
use crate::progress::Stderr;
use crate::units::whole;
use crate::workstation::ThisMachine;
use crate::{Connection, Failure, task};
use cairn_operate::task::follow::follow;

/// Keeps a container alive for a command with input. It ends by itself if this process is killed.
const IDLE: [&str; 2] = ["sleep", "86400"];
const INTERRUPTED: i32 = 130;

/// Refuses `run -p 8080:80`. Under Docker that publishes a port, and here it would start another project of that name.
pub(super) fn refuse_port(source: &Source) -> Result<(), Failure> {
    match &source.project_name {
        Some(name) if name.contains([':', '/']) || name.bytes().all(|byte| byte.is_ascii_digit()) => {
            Err(Failure::usage(format!("-p {name}: that names the project; run publishes no ports")))
        }
        _ => Ok(()),
    }
}

/// Refuses `--user` after the verb. Under Docker that is the container's user, and here the command would run as another.
pub(super) fn refuse_long_user(command: &Command) -> Result<(), Failure> {
    let mut words = Vec::from_iter(std::env::args_os().map(|word| word.to_string_lossy().into_owned()));
    words.truncate(words.len().saturating_sub(command.words.len()));
    if words.iter().skip_while(|word| !["exec", "run"].contains(&word.as_str())).any(|word| word.starts_with("--user"))
    {
        return Err(Failure::usage(
            "--user is ambiguous here; write -u for the container's user, or the cluster's --user before the verb",
        ));
    }
    Ok(())
}

#[derive(Args)]
pub(super) struct Command {
    /// Set a variable; without a value it has that of this shell; repeatable
    #[arg(short, long = "env", value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// User in the container; --user is that of the cluster
    #[arg(short = 'u', value_name = "USER[:GROUP]")]
    container_user: Option<String>,
    /// Working directory in the container
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// Give the command no terminal [default: it gets one if standard input and output are terminals]
    #[arg(short = 'T', long, alias = "no-TTY")]
    no_tty: bool,
    /// Accepted for Docker's sake, as is -t: this is the default
    #[arg(short, short_alias = 't', long, alias = "tty", action = clap::ArgAction::Count)]
    interactive: u8,
    /// Name of the service, and then the command with its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "SERVICE [COMMAND]")]
    words: Vec<String>,
}

impl Command {
    fn program(&self) -> &[String] {
        let words = &self.words[1..];
        words.strip_prefix(&["--".to_owned()]).unwrap_or(words)
    }

    fn variables(&self) -> impl Iterator<Item = (&str, String)> {
        self.env.iter().filter_map(|text| match text.split_once('=') {
            Some((name, value)) => Some((name, value.into())),
            None => Some((&**text, std::env::var(text).ok()?)),
        })
    }
}

#[derive(Args)]
pub(crate) struct Exec {
    /// Number of the replica, counted from 1
    #[arg(long, default_value = "1", value_parser = whole::<u32>("index", 1..=INSTANCES_MAX.into()))]
    index: u32,
    #[command(flatten)]
    pub(super) command: Command,
}

impl Exec {
    pub(super) async fn run(&self, cluster: &Cluster<'_>) -> Result<i32, Failure> {
        let command = &self.command;
        if command.program().is_empty() {
            return Err(Failure::usage("name a command after the service, such as sh"));
        }
        let job = cluster.named(&command.words[..1])?.remove(0);
        // The instances of a global service are numbered by their workers.
        let instances = cluster.client.get_job(&job).await?.instances;
        let mut names = Vec::from_iter(instances.iter().filter(|it| !is_ended(it)).map(task::name));
        names.dedup();
        let Some(name) = names.get(self.index as usize - 1) else {
            return Err(Failure::Refused(format!(
                "{job} has {} running instances; see: cairn compose ps -a",
                names.len()
            )));
        };
        let settings = ContainerCommand {
            command: Vec::new(),
            user: command.container_user.clone().unwrap_or_default(),
            dir: command.workdir.clone().unwrap_or_default(),
            env: command.variables().map(|(name, value)| format!("{name}={value}")).collect(),
        };
        let exec = task::exec::Exec {
            task: name.to_string(),
            no_terminal: command.no_tty,
            command: command.program().into(),
            settings,
        };
        exec.run(&cluster.client).await
    }
}

#[derive(Args)]
pub(crate) struct Run {
    /// Replace the image's entrypoint
    #[arg(long, value_name = "COMMAND")]
    entrypoint: Option<String>,
    /// Do not start the services that it depends on
    #[arg(long)]
    no_deps: bool,
    /// Print the name of its job, and leave that running until `down`
    #[arg(short, long)]
    detach: bool,
    /// Build its image first [default: only if the service has no job]
    #[arg(long)]
    build: bool,
    /// Program that builds images: docker, podman or buildah [default: the first that is installed]
    #[arg(long, value_parser = builder)]
    builder: Option<Builder>,
    /// When to ask the registry for a tag: always, missing or never [default: pull_policy, or missing]
    #[arg(long, value_name = "POLICY")]
    pull: Option<Policy>,
    /// As for `up`
    #[arg(long, env = "CAIRN_COMPOSE_DEFAULTS")]
    defaults: Option<Defaults>,
    /// Accepted for Docker's sake: this is the default
    #[arg(long)]
    rm: bool,
    #[command(flatten)]
    pub(super) command: Command,
}

impl Run {
    pub(super) async fn run(&self, source: &Source, connection: &Connection) -> Result<i32, Failure> {
        let names = &self.command.words[..1];
        let mut project = source.load()?;
        project.activate(names)?;
        let cluster = read_cluster(connection, &project.name).await?;
        let is_new = !cluster.jobs.contains_key(&project.job_of(&names[0]));
        let choices = Choices {
            services: names,
            has_docker_defaults: self.defaults.map(Defaults::is_docker),
            builder: self.builder.unwrap_or_else(installed_builder),
            builds: self.build || is_new,
            pull: self.pull,
            removes_orphans: false,
            scale: &[],
            warns: is_new,
        };
        let workstation = ThisMachine::default();
        let mut preparation = Preparation::new(cluster, &workstation, project, &choices).await?;
        let imports = preparation.plan_volumes(&select(&preparation.all, names, self.no_deps))?;

        // Dependencies that have been started stay as they are.
        let mut needed = names.to_vec();
        for service in select(&preparation.all, names, self.no_deps) {
            let job = preparation.cluster.client.get_job(&service.job).await?.job;
            if job.is_none_or(|job| job.stopped && job.finished.is_none_or(|exit| exit.code != Some(0))) {
                needed.push(service.name);
            }
        }
        let mut services = select(&preparation.all, &needed, true);
        let last = services.len() - 1;
        self.adapt(&mut services[last])?;
        let mut jobs = preparation.prepare(&services, &imports).await?.jobs;
        let cluster = &preparation.cluster;
        let failed = run_all(cluster, &|_, outcome| tell!("{outcome}"), &services[..last], &jobs).await?;
        if !failed.is_empty() {
            return Err(Failure::Refused(format!("the command has not run: {}", failed.join("; "))));
        }

        let spec = jobs.remove(last).spec;
        if self.detach {
            cluster.client.put_job(spec.clone(), None).await?;
            say!("{}", spec.name);
            return Ok(0);
        }
        let status = tokio::select! {
            biased;
            Ok(()) = cairn_sys::stop_signal() => Ok(INTERRUPTED),
            status = self.attend(&cluster.client, spec) => status,
        };
        let job = &services[last].job;
        if let Err(failure) = cluster.remove(std::slice::from_ref(job)).await {
            tell!("warning: the job {job} is not removed: {failure}");
        }
        status
    }

    /// Makes a job that runs once of a service. It has neither its ports nor its names.
    fn adapt(&self, service: &mut Service) -> Result<(), Failure> {
        let number = cairn_sys::wall_ms() as u32 ^ std::process::id().rotate_left(16);
        service.job = format!("{:.49}{ONE_OFF_INFIX}{number:08x}", service.job);
        service.runs_once = true;
        service.pull_policy.get_or_insert(Policy::Missing);
        let others = ["run", "backup", "publish", "rule", "spread", "deployment", "timezone", "missed", "overlap"];
        service.extension.retain(|key, _| !OF_SERVICES.contains(&&**key) && !others.contains(&&**key));
        service.keys["retries"] = Value::Null;
        service.keys["no_rerun"] = json!(true);
        if let Some(text) = &self.entrypoint {
            let words = shlex::split(text).ok_or_else(|| Failure::usage("--entrypoint: a quote is not closed"))?;
            service.set_within("image", "entrypoint", if words.is_empty() { json!([""]) } else { json!(words) });
        }
        if self.entrypoint.is_some() || !self.command.program().is_empty() {
            service.set("command", json!(self.command.program()));
        }
        if let Some(user) = &self.command.container_user {
            service.set_within("image", "user", json!(user));
        }
        if let Some(dir) = &self.command.workdir {
            service.set("dir", json!(dir));
        }
        for (name, value) in self.command.variables() {
            service.set_within("env", name, json!(as_text(&value)));
        }
        Ok(())
    }

    /// Runs the job, passes its input and output on, and returns its exit status.
    async fn attend(&self, client: &Client, mut spec: JobSpec) -> Result<i32, Failure> {
        // Only a command beside a container's program can have a terminal or a stream as its input.
        let has_input = if std::io::stdin().is_terminal() { !self.command.no_tty } else { has_piped_input() };
        let mut command = Vec::new();
        let step = &mut spec.steps[0];
        let options = step.options.get_or_insert_default();
        options.is_read = !has_input;
        if has_input {
            command = std::mem::replace(&mut step.task.get_or_insert_default().command, IDLE.map(String::from).into());
            // As process 1, it would ignore the signal that stops it.
            options.kill_signal = "KILL".into();
        }
        client.put_job(spec.clone(), None).await?;
        let run = client.get_job(&spec.name).await?.runs.pop().unwrap_or_default();
        let id = run.steps.first().map_or(0, |step| step.task);
        if !has_input {
            let mut output = task::run::Output::open(false)?;
            let ended = follow(client, &Stderr, TaskId(id), &mut output).await?;
            return Ok(output.end(&ended, task::status_of(&ended)));
        }
        await_start(client, id).await?;
        let settings = ContainerCommand::default();
        task::exec::Exec { task: id.to_string(), no_terminal: self.command.no_tty, command, settings }.run(client).await
    }
}

/// Whether standard input is anything but a device such as `/dev/null`.
fn has_piped_input() -> bool {
    use std::os::unix::fs::FileTypeExt as _;
    std::path::Path::new("/dev/stdin").metadata().is_ok_and(|found| !found.file_type().is_char_device())
}

async fn await_start(client: &Client, id: u64) -> Result<(), Failure> {
    let mut told = String::new();
    loop {
        client.pause(POLL_INTERVAL).await;
        let reply = client.get_task(By::Id(id)).await?;
        let mut task = reply.found.unwrap_or_default();
        match task.phase() {
            TaskPhase::Running => return Ok(()),
            TaskPhase::Pending | TaskPhase::Assigned => {}
            _ => {
                let exit = task.attempts.pop().and_then(|attempt| attempt.exit).unwrap_or_default();
                return Err(Failure::Refused(format!(
                    "the command has not run, because its container {}. If the image lacks sleep, add: < /dev/null",
                    cairn_model::problems::exit_text(&exit)
                )));
            }
        }
        if !reply.waiting_for.is_empty() && reply.waiting_for != told {
            told = reply.waiting_for;
            tell!("the command waits: {told}");
        }
    }
}
