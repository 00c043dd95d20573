//! Parses a command line, with the rules that all commands share.

use std::ffi::OsString;
use std::path::PathBuf;

use cairn_model::rules::actor::{APPLICATIONS, GROUPS, INBOXES, NODES};
use cairn_model::rules::namespace;
use clap::builder::Resettable;
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args as _, Command, CommandFactory, FromArgMatches};

use crate::{Connection, context, help};

/// The id of `--namespace`.
const NAMESPACE: &str = "namespace";
/// The commands that it applies to.
const NAMESPACED: [&str; 13] = [
    "apply",
    "deploy",
    "run",
    "task",
    "job",
    "compose",
    "secret",
    "vm",
    "network",
    "volume",
    "events",
    "deployment",
    "app",
];
/// The ids of their arguments that name a job. The commands get these names in their stored form.
const JOB_NAMES: [&str; 2] = ["job", "vm"];

/// A parsed command line.
pub struct Parsed<T> {
    /// The arguments, with names qualified by the selected namespace.
    pub cli: T,
    /// What to tell a user whom the cluster refuses this command.
    pub needs: String,
}

/// Parses a command line whose first word is the program, and qualifies names with their namespace.
pub fn parse<T: CommandFactory + FromArgMatches>(
    words: impl IntoIterator<Item = impl Into<OsString>>,
) -> Result<Parsed<T>, clap::Error> {
    let mut words: Vec<OsString> = words.into_iter().map(Into::into).collect();
    move_command_first(&mut words);
    let called = called_command(&words);
    let command = || negatives_are_values(build_called(T::command(), &called));
    let mut matches = match command().try_get_matches_from(&words) {
        // Only a call that prints help pays for its layout.
        Err(error) if help::is_help(&error) => help::arrange(command(), &words).try_get_matches_from(&words)?,
        Err(error) => return Err(help::suggest(error, &words)),
        Ok(matches) => matches,
    };
    if let Some((name, given)) = matches.subcommand() {
        let mut options = context::options_for(given)
            .map_err(|fault| clap::Error::raw(ErrorKind::InvalidValue, format!("{fault}\n")))?;
        options.retain(|(id, _)| *id != NAMESPACE || NAMESPACED.contains(&name));
        if !options.is_empty() {
            words.splice(2..2, options.iter().map(|(id, value)| format!("--{}={value}", id.replace('_', "-")).into()));
            matches = command().try_get_matches_from(&words)?;
        }
    }
    let path: Vec<_> = std::iter::successors(matches.subcommand(), |(_, it)| it.subcommand()).collect();
    let (Some((name, _)), Some((verb, leaf))) = (path.first(), path.last()) else {
        unreachable!("a command is required")
    };
    let is_namespaced = NAMESPACED.contains(name);
    if !is_namespaced
        && *name != "context"
        && text(leaf, NAMESPACE).is_some()
        && leaf.value_source(NAMESPACE) == Some(ValueSource::CommandLine)
    {
        let why = format!("--namespace does not apply to `{name}`, only to: {}\n", NAMESPACED.join(", "));
        return Err(clap::Error::raw(ErrorKind::ArgumentConflict, why));
    }
    // A name's own prefix takes precedence.
    let prefix = |id: &str| Some(text(leaf, id)?.split_once(':')?.0);
    let within = JOB_NAMES
        .into_iter()
        .chain((*name == "secret").then_some("name"))
        .find_map(prefix)
        .or(text(leaf, NAMESPACE))
        .filter(|_| is_namespaced);
    let is_by_id = text(leaf, "task").is_some_and(|task| task.parse::<u64>().is_ok());
    let needs = needs(name, verb, leaf, prefix("task").or(prefix("name")).or(within).filter(|_| !is_by_id));
    if let Some(within) = within {
        matches = with_each_arg(command(), &|arg| qualify(arg, within.into())).try_get_matches_from(&words)?;
    }
    Ok(Parsed { cli: T::from_arg_matches(&matches)?, needs })
}

/// The name of the command that these words run, or whose help they ask for.
fn called_command(words: &[OsString]) -> String {
    let name = words.iter().skip(1).find(|word| *word != "help");
    name.map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
}

/// Builds the arguments of one command. Those of all others stay deferred, because building them would take about as
/// long as the rest of the program's start.
fn build_called(root: Command, called: &str) -> Command {
    root.mut_subcommands(|command| {
        let is_called = command.get_all_aliases().chain([command.get_name()]).any(|name| name == called);
        if is_called { build(command) } else { command }
    })
}

/// Builds the arguments of all commands, for code that reads the whole command line's definition.
pub fn build_all(root: Command) -> Command {
    root.mut_subcommands(build)
}

/// Builds a deferred command. That overwrites its description with the doc comments of its arguments' types, so the
/// description is put back.
fn build(command: Command) -> Command {
    let about = Resettable::from(command.get_about().cloned());
    let long_about = Resettable::from(command.get_long_about().cloned());
    // Its subcommands derive their names in completions and manual pages from these.
    let name = command.get_name().to_owned();
    let mut command = command.bin_name(format!("cairn {name}")).display_name(format!("cairn-{name}"));
    command.build();
    command.about(about).long_about(long_about)
}

/// Moves the command, or a request for help, before the connection options that precede it, each of which has a value.
fn move_command_first(words: &mut [OsString]) {
    let connection = Connection::augment_args(Command::new(""));
    let mut at = 1;
    while let Some(word) = words.get(at).map(|word| word.to_string_lossy()) {
        if !word.starts_with('-') || word == "-h" || word == "--help" {
            // The options of `context` belong to its verbs.
            let count = if word == "context" && at + 1 < words.len() { 2 } else { 1 };
            return words[1..at + count].rotate_right(count);
        }
        let rest = |arg: &Arg| match word.strip_prefix("--") {
            Some(long) => long.strip_prefix(arg.get_long()?).filter(|rest| rest.is_empty() || rest.starts_with('=')),
            None => word[1..].strip_prefix(arg.get_short()?),
        };
        let Some(value) = connection.get_arguments().find_map(rest) else { return };
        at += if value.is_empty() { 2 } else { 1 };
    }
}

/// The name that the program was called by: `cairn` or `node`. Usage lines and `--version` show it.
pub fn called_as() -> String {
    let program = std::env::args_os().next().map(PathBuf::from);
    program.and_then(|path| path.file_name()?.to_str().map(str::to_owned)).unwrap_or_else(|| "cairn".into())
}

fn qualify(arg: Arg, within: String) -> Arg {
    match arg.get_id().as_str() {
        NAMESPACE => arg.value_parser(move |_: &str| crate::units::namespace(&within)),
        id if JOB_NAMES.contains(&id) => {
            arg.value_parser(move |name: &str| Ok::<_, String>(namespace::qualify(&within, name)))
        }
        _ => arg,
    }
}

/// The permission that a command needs. The cluster's refusal does not name it, because etcd's clients compare its text.
fn needs(command: &str, verb: &str, leaf: &ArgMatches, within: Option<&str>) -> String {
    let key = |access: &str, prefix: &str, last: Option<&str>| {
        format!("This needs {access} permission for the key {prefix}{}; see: cairn auth whoami", last.unwrap_or("NAME"))
    };
    let permission = match (command, verb) {
        ("kv", "compact")
        | ("secret", "reseal")
        | ("network", "create" | "delete" | "release")
        | ("volume", "adopt" | "discard" | "import")
        | ("compose", "import")
        | ("deployment", "add" | "delete")
        | ("object", "delete" | "set") => {
            return "This needs the role root".into();
        }
        ("workflow", _) if leaf.try_get_raw("deployment").is_ok_and(|it| it.is_some()) => {
            return "This needs write permission for the run, and deploy in its namespace; see: cairn auth whoami"
                .into();
        }
        ("bench", _) => return "This needs read and write permission for the prefix bench/".into(),
        ("kv" | "lease" | "lock" | "elect" | "workflow", _) => {
            return "This needs permission for its keys; see: cairn auth whoami, and cairn auth role get ROLE".into();
        }
        ("object", _) => {
            let raw = |id| leaf.try_get_raw(id).ok()??.next()?.to_str();
            let name = raw("object").or_else(|| Some(raw("handler")?.rsplit_once('/')?.0)).unwrap_or("NAME/KEY");
            let access = if verb == "status" { "read" } else { "write" };
            return format!(
                "This needs {access} permission for the prefix /cairn/workflows/{name}/; see: cairn auth whoami"
            );
        }
        ("tuple", "write") => return key("write", "/cairn/tuples/", text(leaf, "space")),
        ("tuple", "read" | "count" | "subscribe" | "list") => {
            return key("read", "/cairn/tuples/", text(leaf, "space"));
        }
        ("tuple", _) if let Some(other) = text(leaf, "to").or(text(leaf, "dead_letters")) => {
            return key(
                &format!("write permission for /cairn/tuples/{other}, and read and write"),
                "/cairn/tuples/",
                text(leaf, "space"),
            );
        }
        ("tuple", _) => return key("read and write", "/cairn/tuples/", text(leaf, "space")),
        ("actor", verb @ ("ask" | "tell" | "kill")) => {
            let node = text(leaf, "address").filter(|it| !it.contains('/')).and_then(|it| Some(it.split_once('@')?.1));
            let also = if verb == "kill" {
                format!(", and for a root supervisor {APPLICATIONS}APPLICATION")
            } else {
                String::new()
            };
            return key(
                "write",
                INBOXES,
                node.filter(|node| *node != "global").or(Some("NODE of each node that may have the actor")),
            ) + &also;
        }
        ("actor", "link" | "unlink" | "monitor") => {
            return key(
                "write",
                INBOXES,
                Some(&format!("NODE of both actors, and to link a root supervisor {APPLICATIONS}APPLICATION")),
            );
        }
        ("actor", "join" | "leave") => {
            return key(
                "write",
                INBOXES,
                Some(&format!("NODE, and for the prefix {GROUPS}{}/", text(leaf, "group").unwrap_or("GROUP"))),
            );
        }
        ("app", "deploy") => "deploy",
        ("app", "start" | "stop") => return key("write", APPLICATIONS, text(leaf, "application")),
        ("actor" | "app", _) => return key("read", NODES, text(leaf, "node")),
        ("auth", "whoami") => return "The role of this token was deleted".into(),
        ("worker" | "deployment", "list" | "status") => {
            return "This needs the permission view in any namespace".into();
        }
        _ if !NAMESPACED.contains(&command) => return "This needs the role root".into(),
        ("compose", "ps") | ("job", "plan") => "view",
        ("apply", _) if leaf.get_flag("check") => "view",
        ("compose", "up" | "revert") if leaf.get_flag("dry_run") => "view",
        ("compose", "run") => "deploy, and for a command with input exec,",
        (_, "exec" | "console") => "exec",
        ("job", "export") | (_, "events" | "list" | "status" | "history" | "logs" | "why" | "wait" | "snapshots") => {
            "view"
        }
        _ => "deploy",
    };
    let place =
        within.map_or("its namespace, which is default without -n".into(), |name| format!("the namespace {name}"));
    format!("This needs the permission {permission} in {place}; see yours: cairn namespace list")
}

fn text<'a>(matches: &'a ArgMatches, id: &str) -> Option<&'a str> {
    matches.try_get_one::<String>(id).ok()?.map(String::as_str).filter(|text| !text.is_empty())
}

/// Makes a negative number a value, which is taken or refused, and no option.
pub fn negatives_are_values(command: Command) -> Command {
    with_each_arg(command, &|arg| if arg.get_action().takes_values() { arg.allow_negative_numbers(true) } else { arg })
}

fn with_each_arg(command: Command, change: &dyn Fn(Arg) -> Arg) -> Command {
    command.mut_args(change).mut_subcommands(|command| with_each_arg(command, change))
}
