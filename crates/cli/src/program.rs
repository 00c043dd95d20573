//! The program's life: it parses the command line, runs the command, and returns the exit status.

use cairn_sys::process::child;

use crate::command::{Cli, Command};
use crate::node::start::Start;
use crate::node::variables::Variables;
use crate::parse::{Parsed, parse};
use crate::{failure, help, output, shim};

/// Parses this process's command line; that of `start` together with its variables.
fn parse_arguments() -> Result<Parsed<Cli>, clap::Error> {
    let given = Vec::from_iter(std::env::args_os());
    let parsed: Parsed<Cli> = parse(&given)?;
    if matches!(parsed.cli.command, Command::Start(_) | Command::Setup(_) | Command::Snapshot { .. }) {
        cairn_sys::process::hide_in_arguments(cairn_model::rules::repository::address::password_range);
    }
    if !matches!(parsed.cli.command, Command::Start(_)) {
        return Ok(parsed);
    }
    let Variables { words, off, unknown } = Variables::read::<Start>(std::env::vars_os(), &given)?;
    for name in unknown {
        tell!("warning: {name} is the variable of no option, and is ignored; see: cairn start --help");
    }
    let mut parsed = if words.is_empty() {
        parsed
    } else {
        parse([given, words].concat())
            .inspect_err(|_| tell!("Some options come from variables that begin with CAIRN_START_."))?
    };
    if let Command::Start(start) = &mut parsed.cli.command {
        start.off = off;
    }
    Ok(parsed)
}

/// Runs the command line and returns the exit status.
pub fn main() -> i32 {
    if let Some(status) = shim::run() {
        return status;
    }
    let Parsed { cli, needs } = match parse_arguments() {
        Ok(parsed) => parsed,
        Err(error) => return help::print(&error),
    };
    match &cli.command {
        Command::Beside { parent, command } => return child::become_program(*parent, command),
        Command::Start(_) | Command::Init(_) | Command::Reset(_) | Command::StopTasks(_)
            if !cfg!(target_os = "linux") =>
        {
            tell!("error: the nodes of a cluster need Linux; for one without a worker on this machine, run: cairn dev");
            return 2;
        }
        // At a shutdown it must outlive the instances, to report their end.
        Command::Watchdog(_) => cairn_sys::block_stop_signals(),
        _ => {}
    }
    let runtime = match cairn_sys::runtime() {
        Ok(runtime) => runtime,
        Err(error) => {
            tell!("error: start the runtime: {error}");
            return 1;
        }
    };
    let outlives_output = cli.command.outlives_output();
    match runtime.block_on(cli.command.run(&needs)) {
        Ok(0) if !outlives_output => output::status(),
        Ok(status) => status,
        Err(failure) => failure::report(&failure, &needs),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::{Args, CommandFactory as _};

    use super::*;
    use crate::Connection;
    use crate::parse::{build_all, negatives_are_values};

    #[test]
    fn the_command_line_is_sound() {
        negatives_are_values(build_all(Cli::command())).debug_assert();
    }

    #[test]
    fn a_deferred_command_keeps_its_description() {
        let all = build_all(Cli::command());
        for unbuilt in Cli::command().get_subcommands() {
            let name = unbuilt.get_name();
            assert_eq!(all.find_subcommand(name).unwrap().get_about(), unbuilt.get_about(), "{name}");
            let description = unbuilt.get_long_about().or(unbuilt.get_about()).unwrap().to_string();
            for words in [["cairn", name, "--help"], ["cairn", "help", name]] {
                let help = parse::<Cli>(words).err().unwrap().to_string();
                assert!(help.starts_with(&description), "{words:?}: {help}");
            }
        }
    }

    #[test]
    fn each_command_is_in_a_group_of_the_help() {
        let all = Cli::command();
        let visible = BTreeSet::from_iter(all.get_subcommands().filter(|it| !it.is_hide_set()).map(|it| it.get_name()));
        assert_eq!(visible, help::GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect());
    }

    #[test]
    fn nouns_share_their_verbs() {
        let all = build_all(Cli::command());
        for noun in "job vm volume network workflow object deployment worker lease namespace token context".split(' ') {
            for verb in ["list", "status", "delete"] {
                assert!(all.find_subcommand(noun).unwrap().find_subcommand(verb).is_some(), "{noun} {verb}");
            }
        }
    }

    /// The options under a heading, and those of all subcommands, each with the command's name.
    fn under<'a>(heading: &str, command: &'a clap::Command) -> Vec<(&'a str, BTreeSet<&'a str>)> {
        let options = command.get_arguments().filter(|option| option.get_help_heading() == Some(heading));
        let own = (command.get_name(), options.map(|option| option.get_id().as_str()).collect());
        let others = command.get_subcommands().flat_map(|command| under(heading, command));
        std::iter::once(own).chain(others).collect()
    }

    /// The heading of a flattened struct holds for every option that is declared after it.
    #[test]
    fn only_connection_options_stand_under_their_heading() {
        let heading = help::CONNECTION;
        let mut alone = Connection::augment_args(clap::Command::new("connection"));
        alone.build();
        let connection = under(heading, &alone).remove(0).1;
        assert!(connection.contains("endpoints") && connection.contains("output"));
        let all = build_all(Cli::command());
        let found = under(heading, &all);
        for (command, options) in &found {
            assert!(options.is_empty() || *options == connection, "{command}: {options:?}");
        }
        assert!(found.iter().filter(|(_, options)| !options.is_empty()).count() > 30, "{found:?}");
    }
}
