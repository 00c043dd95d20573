//! Runs the scripts in `scripts/`, which reach what random commands do not.
//!
//! A line is a command of root in the notation of [`crate::text`], or one of the following. An indented line continues the
//! previous one. A command that a member would not propose in the current format is left out.
//!
//! | line | meaning |
//! |---|---|
//! | `script NAME FORMAT` | begins a script, which is recorded in this format and each later one |
//! | `procedure NAME`, `call NAME TEXT` | begins lines that scripts share; runs them, with the text for `$1` |
//! | `define NAME TEXT` | replaces the word `$NAME` in all later lines |
//! | `reads BYTES` | sets the read budget of each entry of the script |
//! | `upgrade` | the script is also recorded from each earlier format, with an upgrade at this line |
//! | `many COUNT COMMAND` | one entry with so many commands, in which `%` counts from 1 |
//! | `repeat COUNT LINE` | runs a line so many times, in which `%` counts from 1 |
//! | `relayed COMMAND` | skips the member's checks, as a leader of an earlier release does for fields that it does not know |
//! | `wait MS`, `elect` | time passes; a term begins |
//! | `lead`, `work`, `renew`, `settle` | a round of the controllers, of the attempts, of renewals; several of all three |
//! | `members CHANGE`, `head FIELDS` | changes members; overwrites counters |
//! | `lose TABLE PREFIX` | loses the first row whose key has the prefix, which may be empty |
//!
//! In a command, `@JOB` is the name of a job's first volume, and `&SERVICE` is the id of a service's first invocation.
//! Tokens, epochs, fences and the like are filled in from the state, unless the script gives them.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::LazyLock;

use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::*;
use cairn_model::rules::workflow::pending_calls;
use cairn_model::table::{TABLES, Table};
use cairn_state::{task, workflow};
use prost::Message as _;

use crate::cluster::Cluster;
use crate::log::{Input, Log};
use crate::text::parse;

static SCRIPTS: LazyLock<Vec<Script>> = LazyLock::new(read_scripts);

struct Script {
    name: String,
    /// A procedure has none.
    first_format: Option<u32>,
    entry_reads: Option<u64>,
    lines: Vec<String>,
}

/// The logs of all scripts that end in `format`.
pub fn logs(format: u32) -> Vec<Log> {
    let mut logs = Vec::new();
    for script in SCRIPTS.iter() {
        let Some(first_format) = script.first_format else { continue };
        for from in first_format..=format {
            let mut name = format!("{format}/script/{}", script.name);
            if from < format {
                if !script.lines.iter().any(|line| line == "upgrade") {
                    continue;
                }
                name += &format!("-from-{from}");
            }
            let mut cluster = Cluster::empty(name, script.entry_reads);
            cluster.found(from);
            Runner { cluster: &mut cluster, format, is_traced: false }.call(&script.name);
            logs.push(cluster.log);
        }
    }
    logs
}

/// Prints each line of a script with its last reply and its events.
pub fn trace(name: &str, format: u32) -> Result<(), String> {
    let mut cluster = Cluster::empty(name.into(), find(name)?.entry_reads);
    cluster.found(format);
    Runner { cluster: &mut cluster, format, is_traced: true }.call(name);
    Ok(())
}

pub fn run_procedure(cluster: &mut Cluster, name: &str) {
    Runner { format: cluster.head().format, cluster, is_traced: false }.call(name);
}

fn find(name: &str) -> Result<&'static Script, String> {
    SCRIPTS.iter().find(|script| script.name == name).ok_or_else(|| format!("there is no script {name}"))
}

fn read_scripts() -> Vec<Script> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/record/scripts");
    let mut paths: Vec<_> = std::fs::read_dir(folder).unwrap().map(|file| file.unwrap().path()).collect();
    paths.sort();
    let text: String = paths.iter().map(|path| std::fs::read_to_string(path).unwrap()).collect();
    let mut definitions = BTreeMap::<String, String>::new();
    let mut scripts = Vec::<Script>::new();
    for line in text.replace("\n ", " ").lines() {
        let words: Vec<_> = line.split(' ').map(|word| definitions.get(word).map_or(word, String::as_str)).collect();
        let line = words.join(" ");
        let (verb, rest) = first_word(&line);
        let (name, rest) = first_word(rest);
        match verb {
            "" | "#" => {}
            "define" => drop(definitions.insert(format!("${name}"), rest.into())),
            "reads" => scripts.last_mut().unwrap().entry_reads = Some(name.parse().unwrap()),
            "script" | "procedure" => {
                let first_format = if verb == "script" { Some(rest.parse().unwrap()) } else { None };
                scripts.push(Script { name: name.into(), first_format, entry_reads: None, lines: Vec::new() });
            }
            _ => scripts.last_mut().unwrap().lines.push(line),
        }
    }
    scripts
}

fn first_word(line: &str) -> (&str, &str) {
    line.split_once(' ').unwrap_or((line, ""))
}

struct Runner<'a> {
    cluster: &'a mut Cluster,
    /// The format that `upgrade` activates.
    format: u32,
    is_traced: bool,
}

impl Runner<'_> {
    fn call(&mut self, text: &str) {
        let (name, argument) = first_word(text);
        for line in &find(name).unwrap().lines {
            let line = &line.replace("$1", argument);
            if self.is_traced && !line.starts_with("call ") {
                self.run_traced(line);
            } else {
                self.run(line);
            }
        }
    }

    fn run_traced(&mut self, line: &str) {
        println!("{line}");
        let steps_before = self.cluster.log.steps.len();
        let events_before = self.cluster.head().events;
        self.run(line);
        if let Some(reply) = self.cluster.log.steps[steps_before..].iter().flat_map(|step| &step.replies).last() {
            println!("  => {:.300}", format!("{:?}", Reply::decode(&**reply).unwrap().kind.unwrap()));
        }
        let events = self.cluster.rows::<Event>(Table::Events);
        for event in events.iter().filter(|event| event.number > events_before).take(10) {
            println!("  event {}: {:.300}", event.kind, event.text);
        }
    }

    fn run(&mut self, line: &str) {
        let (verb, rest) = first_word(line);
        match verb {
            "call" => self.call(rest),
            "upgrade" => self.cluster.raise(self.format),
            "many" => self.propose(&numbered(rest)),
            "repeat" => numbered(rest).iter().for_each(|line| self.run(line)),
            "relayed" => self.cluster.propose(&[self.command(rest, 0)]),
            "wait" => self.cluster.waited_ms += rest.parse::<u64>().unwrap(),
            "elect" => self.cluster.elect(),
            "lead" => self.cluster.lead(),
            "work" => self.cluster.work(),
            "renew" => self.cluster.renew(),
            "settle" => {
                for _ in 0..3 {
                    for line in ["wait 3000", "renew", "lead", "lead", "work", "work", "lead"] {
                        self.run(line);
                    }
                }
            }
            "members" => self.cluster.change_members(&parse("MemberChange", rest)),
            "head" => self.cluster.append(Input::Head(parse::<Head>("Head", rest).encode_to_vec().into())),
            "lose" => {
                let (name, prefix) = first_word(rest);
                let table = TABLES.into_iter().find(|table| format!("{table:?}") == name).expect("the table exists");
                self.cluster.lose_row(table, prefix.replace("\\0", "\0").as_bytes(), 0);
            }
            _ => self.propose(&[line.into()]),
        }
    }

    fn propose(&mut self, lines: &[String]) {
        let mut commands = Vec::new();
        for (position, line) in lines.iter().enumerate() {
            let command = self.command(line, position as u64);
            match self.cluster.admit(&command) {
                Ok(()) => commands.push(command),
                Err(why) if self.is_traced && position == 0 => println!("  left out: {why:.300}"),
                Err(_) => {}
            }
        }
        self.cluster.propose(&commands);
    }

    /// Parses the command at `position` of an entry, and fills in what its sender would know from the state.
    fn command(&self, line: &str, position: u64) -> Command {
        let words: Vec<_> = line.split(' ').map(|word| self.resolve(word)).collect();
        let mut command: Command = parse("Command", &format!("user root {}", words.join(" ")));
        match command.kind.as_mut().expect("a command has a kind") {
            Kind::ChangeRun(ChangeRun { key: id, .. }) | Kind::Invoke(Invoke { id, .. }) if id.is_empty() => {
                *id = [self.cluster.head().applied_index.to_be_bytes(), position.to_be_bytes()].concat().into();
            }
            Kind::ReportAttempt(report) => {
                let attempt = self.attempt(&mut report.task);
                fill(&mut report.token, attempt.token);
                fill(&mut report.epoch, self.cluster.epoch(attempt.worker));
            }
            Kind::ReportHealth(report) => {
                for change in &mut report.changes {
                    let attempt = self.attempt(&mut change.task);
                    fill(&mut change.token, attempt.token);
                    fill(&mut report.worker, attempt.worker);
                }
                fill(&mut report.epoch, self.cluster.epoch(report.worker));
            }
            Kind::ChangeInstances(change) => {
                if let Some(job) = self.cluster.rows::<Job>(Table::Jobs).iter().find(|job| job.name == change.job) {
                    fill(&mut change.seen, job.changes);
                }
            }
            Kind::ChangeDeployment(ChangeDeployment { change: Some(change_deployment::Change::Register(it)) }) => {
                if let Some(task) = self.cluster.rows::<Task>(Table::Tasks).iter().rfind(|task| task.job == it.job)
                    && let Some(instance) = &task.instance
                {
                    let asked = it.asked.get_or_insert_default();
                    fill(&mut asked.program, instance.program);
                    fill(&mut asked.version, instance.version);
                    fill(&mut asked.attempt, task.attempts.last().map_or(0, |attempt| attempt.token));
                }
            }
            Kind::ReportVolumes(report) => self.fill_volumes(report),
            Kind::RecordRuns(request) => self.fill_records(request, position),
            _ => {}
        }
        command
    }

    /// Replaces a word that stands for a name which the state has chosen.
    fn resolve(&self, word: &str) -> String {
        if let Some(job) = word.strip_prefix('@')
            && let Some(volume) = self.cluster.rows::<Volume>(Table::Volumes).iter().find(|volume| volume.job == job)
        {
            return volume.name.clone();
        }
        // Before volumes have rows, only a VM's job has the name.
        if let Some(name) = word.strip_prefix('@')
            && let Some(job) = self.cluster.rows::<Job>(Table::Jobs).iter().find(|job| job.name == name)
        {
            return job.volume.clone();
        }
        if let Some(service) = word.strip_prefix('&')
            && let Some(run) = self.cluster.rows::<Run>(Table::Runs).iter().find(|run| run.workflow == service)
        {
            return workflow::object::id_of(&run.key);
        }
        word.into()
    }

    /// The current attempt of a task. The id 0 is replaced by that of the newest task with one.
    fn attempt(&self, id: &mut u64) -> Attempt {
        for task in self.cluster.rows::<Task>(Table::Tasks).iter().rev() {
            if (*id == 0 || *id == task.id)
                && let Some(attempt) = task::current(task)
            {
                *id = task.id;
                return attempt.clone();
            }
        }
        Attempt::default()
    }

    /// A report is about the current order of its volume.
    fn fill_volumes(&self, request: &mut ReportVolumes) {
        let volumes = self.cluster.rows::<Volume>(Table::Volumes);
        for report in &mut request.volumes {
            let Some(volume) = volumes.iter().find(|volume| volume.name == report.name) else { continue };
            fill(&mut request.worker, volume.home);
            fill(&mut report.attempt, volume.attempt);
            fill(&mut report.token, volume.orders.first().map_or(0, |order| order.token));
            if let Some(result) = &mut report.result {
                fill(&mut result.token, report.token);
            }
            if let Some(manifest) = &mut report.manifest {
                fill(&mut manifest.generation, volume.generation.max(volume.attempt));
                fill(&mut manifest.revision, self.cluster.head().applied_index);
            }
        }
    }

    /// A record is about the newest hosted run whose workflow and id begin with the given ones.
    fn fill_records(&self, request: &mut RecordRuns, position: u64) {
        let mut runs = self.cluster.rows::<Run>(Table::Runs);
        runs.retain(|run| run.host > 0 && !workflow::is_ended(run));
        runs.sort_by_key(|run| run.number);
        let records_before = position * request.records.len() as u64;
        let mut last_calls = BTreeMap::new();
        for (ahead, record) in (records_before + 1..).zip(&mut request.records) {
            let name = record.run.get_or_insert_default();
            let is_meant = |run: &&Run| run.workflow.starts_with(&name.workflow) && run.id.starts_with(&name.id);
            let Some(run) = runs.iter().rfind(is_meant) else { continue };
            *name = RunName { workflow: run.workflow.clone(), id: run.id.clone() };
            let last_call = *last_calls.entry(run.number).or_insert_with(|| self.last_call(run));
            fill(&mut request.host, run.host);
            fill(&mut record.fence, run.fence);
            fill(&mut record.number, run.recorded + ahead);
            fill(&mut record.call, last_call + ahead);
            fill(&mut record.seen, run.entries);
        }
    }

    fn last_call(&self, run: &Run) -> u64 {
        let journal = workflow::entries(&self.cluster.view().1, run, 0).unwrap();
        let calls = journal.iter().map(|entry| entry.call).chain(pending_calls(run).map(|pending| pending.call));
        calls.max().unwrap_or(0)
    }
}

/// Expands `COUNT LINE`.
fn numbered(text: &str) -> Vec<String> {
    let (count, line) = first_word(text);
    (1..=count.parse().unwrap()).map(|number: u64| line.replace('%', &number.to_string())).collect()
}

/// Sets a field that the script has left out.
fn fill(field: &mut u64, value: u64) {
    if *field == 0 {
        *field = value;
    }
}
