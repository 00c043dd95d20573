//! Lays out the help. `-h` fits a screen: it has the main options and the examples. `--help` has everything, with the
//! command's own options first.

use std::ffi::OsString;

use cairn_model::terminal;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Command};

/// Each heading with its commands.
pub const GROUPS: [(&str, &[&str]); 7] = [
    (
        "Run work",
        &["run", "apply", "deploy", "job", "task", "compose", "secret", "vm", "volume", "network", "route", "proxy"],
    ),
    ("Workflows and actors", &["workflow", "object", "deployment", "actor", "app", "tuple"]),
    ("Keys and locks", &["kv", "lease", "lock", "elect"]),
    ("Run a node", &["dev", "setup", "init", "start", "stop-tasks", "local-tasks", "reset"]),
    (
        "Operate a cluster",
        &["cluster", "worker", "top", "events", "webhook", "snapshot", "restore", "alarm", "debug", "bench"],
    ),
    ("Access", &["namespace", "auth", "token", "credentials", "audit"]),
    ("This command line", &["context", "generate"]),
];

/// The heading of the options that all commands for a cluster share.
pub const CONNECTION: &str = "Connection and output";
/// The columns of a line of help.
pub const WIDTH: usize = 100;
/// How many options `-h` shows, unless the command's examples use more.
const SHORT_OPTIONS_MAX: usize = 8;

/// Commands that users know from other programs, each with what to type in place of its last word.
const GUESSES: [(&str, &[&str]); 9] = [
    ("backup", &["volume backup", "snapshot save"]),
    ("completion", &["generate completions"]),
    ("job rollback", &["revert"]),
    ("logs", &["job logs", "task logs"]),
    ("member", &["cluster"]),
    ("node", &["worker", "cluster"]),
    ("ps", &["job list", "task list"]),
    ("status", &["cluster status", "job status"]),
    ("version", &["--version"]),
];

/// Replaces clap's suggestions, which go by spelling, if the words begin with such a guess.
pub(crate) fn suggest(mut error: clap::Error, words: &[OsString]) -> clap::Error {
    let is_typed =
        |guess: &str| guess.split(' ').enumerate().all(|(at, part)| words.get(at + 1).is_some_and(|word| word == part));
    if let Some((_, meant)) = GUESSES.iter().find(|(guess, _)| is_typed(guess))
        && error.kind() == ErrorKind::InvalidSubcommand
    {
        let meant = meant.iter().map(ToString::to_string).collect();
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(meant));
    }
    error
}

/// Whether clap has returned a help text in place of the arguments.
pub(crate) fn is_help(error: &clap::Error) -> bool {
    matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand)
}

/// Prepares the whole command line for printing the help that these words ask for.
pub(crate) fn arrange(root: Command, words: &[OsString]) -> Command {
    // clap decides when it builds a command whether that has a long help, so it would shorten some `--help` too.
    let is_long = words.iter().any(|word| word == "--help" || word == "help");
    group_commands(if is_long { root } else { shorten(root, "cairn") })
}

/// Lists the commands under headings, which clap cannot.
fn group_commands(root: Command) -> Command {
    let (mut short, mut long) = (String::from("Commands:"), String::from("Commands:"));
    for (heading, names) in GROUPS {
        short += &format!("\n  {heading:<22}{}", names.join(", "));
        long += &format!("\n {heading}:");
        for name in names {
            if let Some(about) = root.find_subcommand(name).and_then(Command::get_about) {
                long += &format!("\n  {name:<12}  {about}");
            }
        }
    }
    let template = "{about-with-newline}\n{usage-heading} {usage}\n\n{before-help}Options:\n{options}{after-help}";
    root.before_help(short).before_long_help(long).help_template(template)
}

/// Leaves all but the main options and the examples to `--help`. `path` is the command as the user types it.
fn shorten(command: Command, path: &str) -> Command {
    let closing = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let examples = closing.split("\n\n").find(|paragraph| paragraph.starts_with("Example")).unwrap_or_default();
    let main = main_options(&command, examples);
    let pointer = format!("For all options and details, run: {path} --help");
    let short = if examples.is_empty() { pointer } else { format!("{examples}\n\n{pointer}") };
    command
        .after_help(short)
        .mut_args(|arg| {
            let is_hidden = !arg.is_positional() && !main.contains(arg.get_id());
            arg.hide_short_help(is_hidden)
        })
        .mut_subcommands(|inner| {
            let path = format!("{path} {}", inner.get_name());
            shorten(inner, &path)
        })
}

/// The options that are required or that the examples use, and then the first ones.
fn main_options(command: &Command, examples: &str) -> Vec<clap::Id> {
    let is_used = |option: &Arg| {
        let long = option.get_long().map(|long| format!("--{long}"));
        let short = option.get_short().map(|short| format!("-{short}"));
        examples.split_whitespace().any(|word| Some(word) == long.as_deref() || Some(word) == short.as_deref())
    };
    let is_own = |arg: &&Arg| !arg.is_positional() && arg.get_help_heading() != Some(CONNECTION);
    let (mut main, others): (Vec<_>, Vec<_>) =
        command.get_arguments().filter(is_own).partition(|option| option.is_required_set() || is_used(option));
    let room = SHORT_OPTIONS_MAX.saturating_sub(main.len());
    main.extend(others.into_iter().filter(|option| !option.is_global_set()).take(room));
    main.into_iter().map(|option| option.get_id().clone()).collect()
}

/// Prints what clap has returned in place of the arguments: the help, the version or an error. Returns the exit status.
pub fn print(error: &clap::Error) -> i32 {
    if !is_help(error) && std::env::args_os().any(|word| word.to_string_lossy().contains(terminal::is_command)) {
        // The error may quote that argument, and clap would print it as it is.
        tell!("{}", error.to_string().trim_end());
    } else if !is_help(error) {
        let _ = error.print();
    } else if error.use_stderr() {
        tell!("{}", text(error).trim_end());
    } else {
        say!("{}", text(error).trim_end());
    }
    error.exit_code()
}

/// A help text with its lines wrapped, and with the connection options set closer together.
pub fn text(help: &clap::Error) -> String {
    let mut lines: Vec<String> = Vec::new();
    let mut is_in_connection = false;
    for line in help.to_string().lines().map(str::trim_end) {
        let is_heading = !line.is_empty() && !line.starts_with(' ');
        if is_heading && is_in_connection {
            lines.push(String::new());
        }
        if is_heading {
            is_in_connection = line.starts_with(CONNECTION);
        }
        match lines.last_mut() {
            Some(_) if is_in_connection && line.is_empty() => {}
            Some(last) if is_in_connection && line.trim_start().starts_with('[') && !last.contains("- ") => {
                *last += &format!(" {}", line.trim_start());
            }
            _ => lines.push(line.into()),
        }
    }
    lines.iter().map(|line| wrap(line) + "\n").collect()
}

/// Breaks a line between its words, and indents the rest as far as its last column. clap's own wrapping would break a
/// note such as `[env: NAME]`, which scripts read.
fn wrap(line: &str) -> String {
    if line.chars().count() <= WIDTH {
        return line.into();
    }
    let column = line.rfind("  ").map_or(0, |at| at + 2);
    let (start, text) = line.split_at(column);
    let mut wrapped = start.to_owned();
    let mut width = column;
    for word in words(text) {
        let length = word.chars().count();
        if width > column && width + 1 + length > WIDTH {
            wrapped += &format!("\n{:column$}", "");
            width = column;
        } else if width > column {
            wrapped.push(' ');
            width += 1;
        }
        wrapped += word;
        width += length;
    }
    wrapped
}

/// Splits a text at its spaces. A short note in brackets counts as one word, and so does an option with the word before
/// it, because a line that begins with an option looks like that option's own.
fn words(mut text: &str) -> Vec<&str> {
    const NOTE_BYTES_MAX: usize = 60;
    let mut words = Vec::new();
    while !text.is_empty() {
        let note = text.find(']').filter(|end| text.starts_with('[') && *end < NOTE_BYTES_MAX).unwrap_or(0);
        let is_break = |at: &usize| *at >= note && !text[at + 1..].starts_with('-');
        let end = text.match_indices(' ').map(|(at, _)| at).find(is_break).unwrap_or(text.len());
        words.push(&text[..end]);
        text = text[end..].trim_start();
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_line_continues_in_its_column_and_keeps_a_note_whole() {
        let line = format!("  --name <NAME>  {} [env: CAIRN_NAME] see --other", "word ".repeat(15).trim_end());
        let wrapped = wrap(&line);
        let lines = Vec::from_iter(wrapped.lines());
        assert!(lines[0].ends_with("word") && lines[0].len() <= WIDTH, "{wrapped}");
        assert_eq!(lines[1..], [format!("{:17}[env: CAIRN_NAME] see --other", "")]);
        assert_eq!(words("see --other now"), ["see --other", "now"]);
    }
}
