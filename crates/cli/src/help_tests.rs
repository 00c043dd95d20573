//! The help of every command: its size, its order and its examples.

use clap::{Arg, Command, CommandFactory as _};

use crate::command::Cli;
use crate::help::{self, CONNECTION, WIDTH};
use crate::parse::{build_all, negatives_are_values, parse};

/// The lines of a screen.
const HEIGHT: usize = 40;

/// Every visible command, with the words that call it.
fn commands() -> Vec<(Vec<String>, Command)> {
    let mut all = vec![(vec!["cairn".to_owned()], build_all(Cli::command()))];
    let mut next = 0;
    while let Some((path, command)) = all.get(next).cloned() {
        for inner in command.get_subcommands().filter(|it| !it.is_hide_set() && it.get_name() != "help") {
            all.push(([path.clone(), vec![inner.get_name().into()]].concat(), inner.clone()));
        }
        next += 1;
    }
    assert!(all.len() > 200, "{}", all.len());
    all
}

fn help_of(path: &[String], flag: &str) -> String {
    help::text(&parse::<Cli>(path.iter().map(String::as_str).chain([flag])).err().unwrap())
}

/// The command lines among a command's examples, each up to a pipe or a redirection.
fn examples(command: &Command) -> Vec<Vec<String>> {
    let text = command.get_after_help().map(ToString::to_string).unwrap_or_default().replace("\\\n", "");
    let mut all = Vec::new();
    for line in text.lines().filter(|line| line.starts_with("  cairn ") || line.starts_with("  sudo cairn ")) {
        let words = shlex::split(line).unwrap_or_else(|| panic!("no shell takes: {line}"));
        for part in words.split(|word| word == "&&") {
            let part = part.iter().skip_while(|word| *word == "sudo");
            all.push(part.take_while(|word| !["|", "<", ">", ">>"].contains(&word.as_str())).cloned().collect());
        }
    }
    all
}

#[test]
fn short_help_fits_a_screen_and_all_lines_wrap() {
    let mut faults = Vec::new();
    for (path, _) in commands() {
        let (short, long) = (help_of(&path, "-h"), help_of(&path, "--help"));
        if short.lines().count() > HEIGHT {
            faults.push(short.clone());
        }
        faults.extend(short.lines().chain(long.lines()).filter(|it| it.chars().count() > WIDTH).map(str::to_owned));
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
fn long_help_has_every_option_and_those_of_the_connection_last() {
    for (path, command) in commands() {
        let long = help_of(&path, "--help");
        let (own, shared) = long.split_once(&format!("\n{CONNECTION}:\n")).unwrap_or((&long, ""));
        for option in command.get_arguments().filter(|arg| !arg.is_hide_set()) {
            let section = if option.get_help_heading() == Some(CONNECTION) { shared } else { own };
            let Some(name) = option.get_long() else { continue };
            assert!(section.contains(&format!(" --{name}")), "{path:?}: --{name}\n{long}");
        }
        assert!(shared.split("\n\n").next().unwrap().lines().count() <= 32, "{shared}");
    }
}

#[test]
fn each_command_with_arguments_has_an_example_and_each_example_parses() {
    let root = negatives_are_values(build_all(Cli::command()));
    let mut faults = Vec::new();
    for (path, command) in commands() {
        let is_own = |arg: &Arg| arg.get_help_heading() != Some(CONNECTION) && arg.get_id() != "help";
        let examples = examples(&command);
        if examples.is_empty() && command.get_arguments().any(is_own) {
            faults.push(format!("{}: no example", path.join(" ")));
        }
        let long = help_of(&path, "--help");
        let text = command.get_after_help().map(ToString::to_string).unwrap_or_default();
        let broken = text.lines().filter(|line| line.starts_with("  cairn ") && !long.contains(line));
        faults.extend(broken.map(|line| format!("wider than a line: {line}")));
        for words in examples {
            // Connection options may precede the command, which `parse` allows for.
            let error = match words[1].starts_with('-') {
                true => root.clone().try_get_matches_from([&words[..1], &words[3..], &words[1..3]].concat()).err(),
                false => root.clone().try_get_matches_from(&words).err(),
            };
            faults.extend(error.map(|error| format!("{}: {error}", words.join(" "))));
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
fn a_command_of_another_program_leads_to_ours() {
    for (line, tip) in [("cairn status", "'cluster status'"), ("cairn job rollback web", "'revert'")] {
        let said = parse::<Cli>(line.split(' ')).err().unwrap().to_string();
        assert!(said.contains(tip), "{said}");
    }
}

#[test]
fn help_may_follow_connection_options() {
    assert_eq!(help_of(&["cairn", "-n", "shop"].map(String::from), "-h"), help_of(&["cairn".into()], "-h"));
}
