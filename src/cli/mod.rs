//! The command line: the commands and their exit statuses.
//!
//! | status | meaning |
//! |--:|---|
//! | 0 | done |
//! | 1 | refused, not found or failed |
//! | 2 | invalid command line or configuration |
//! | 3 | not done: no member or no majority could be reached |
//! | 4 | the outcome is unknown |
//! | 5 | `apply --check` has found changes |
//! | 6 | a newer `apply` or `compose up` has taken over |
//! | 70 | the node stopped itself because it could not continue safely |
//! | 141 | the reader of the output has gone |
//!
//! The commands that need a node or its files are here; `cairn-cli` has the others.

#[cfg(test)]
mod help_tests;
mod node;
mod snapshot;

use cairn_cli::parse::{Parsed, called_as, parse};
use cairn_cli::{ClientCommand, Connection, generate, output, shim, tell};
use cairn_sys::process::child;
use clap::{CommandFactory, Parser, Subcommand};

use self::node::variables::Variables;
use self::node::{credentials, setup, start, stopped};

/// Runs services, jobs, VMs, durable workflows and actors on one machine or many, with an etcd-compatible store
#[derive(Parser)]
#[command(
    name = "cairn",
    display_name = called_as(),
    version,
    after_help = "Examples:\n  cairn dev\n  cairn kv put greeting hello\n  cairn run -- sh -c 'echo hello'\n  cairn cluster status\n\n\
        Exit status:\n  0    done\n  1    refused or not found\n  2    invalid command line or configuration\n  \
        3    not done: no member or no majority could be reached\n  4    the outcome is unknown\n  \
        5    apply --check: something would change\n  6    apply, compose: a newer one has taken over\n  \
        70   a node stopped itself because it could not continue safely\n  141  the reader of the output has gone"
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
#[command(defer = true)]
enum Command {
    /// Start a single node for development; its data is kept between runs
    #[command(after_help = "Examples:\n  cairn dev\n  cairn dev --data-dir /tmp/cairn --listen 127.0.0.1:7500")]
    Dev(start::Dev),
    /// Write the configuration and the credentials of a cluster's machines, and a context for you
    ///
    /// Each server gets a folder, which --install copies to its /etc/cairn. Run this again to add a machine, or after you have replaced a token
    /// or a key. To forget a machine, delete its folder first. A host on which another cluster answers is refused.
    #[command(
        after_help = "Examples:\n  cairn setup m1 --package cairn.deb --backup-to s3:https://s3.example.org/backups/cluster\n  \
        cairn setup m1 m2 m3 --install\n  \
        cairn setup w1 --role worker --package cairn.deb"
    )]
    Setup(setup::Setup),
    /// Found a cluster in an empty data directory, and exit
    ///
    /// Run it once, as the user that runs the node. A service that starts without --bootstrap cannot found a second cluster by accident.
    #[command(after_help = "Example:\n  cairn init --data-dir /var/lib/cairn")]
    Init(start::Init),
    /// Take a stopped node out of its cluster, and keep its volumes
    ///
    /// This stops the node's tasks and VMs, and renames its log and state. Afterwards the node can join a cluster, or a backup can be
    /// restored into its data directory. It does not tell the cluster: remove a member with `cairn cluster remove` first.
    #[command(after_help = "Example:\n  cairn reset --data-dir n2\n  cairn start --data-dir n2 --join 10.0.0.1:7400")]
    Reset(start::Reset),
    /// Start a node: found a cluster, join one, or restart a member
    ///
    /// The data directory holds the identity of a member, so --bootstrap and --join are needed only at its first start.
    ///
    /// Each option has a variable, such as CAIRN_START_KEYS_QUOTA=4Gi. A flag takes true or false, and a repeatable option a list with commas.
    #[command(after_help = "Examples:\n  \
        cairn start --data-dir n1 --listen 127.0.0.1:7400 --bootstrap\n  \
        cairn start --data-dir n2 --listen 127.0.0.1:7401 --join 127.0.0.1:7400\n  \
        cairn start --data-dir n2 --listen 127.0.0.1:7401\n  \
        cairn start --data-dir w1 --listen 127.0.0.1:7410 --join 127.0.0.1:7400 --role worker\n  \
        cairn start --config cairn.toml")]
    Start(Box<start::Start>),
    /// Stop the services and VMs that a stopped node has left running, as before a shutdown of the machine
    ///
    /// Each gets its kill signal, or its power button, and its whole grace. The package's unit cairn-tasks.service runs this at shutdown.
    #[command(after_help = "Example:\n  cairn stop-tasks --data-dir n2")]
    StopTasks(stopped::StopTasks),
    /// List the tasks on this machine, or print their output, without the cluster
    ///
    /// It reads the node's data directory, so run it as root or as the node's user. The node may be running.
    #[cfg(target_os = "linux")]
    #[command(
        after_help = "Examples:\n  cairn local-tasks --data-dir n2\n  cairn local-tasks --data-dir n2 --logs web/0"
    )]
    LocalTasks(node::local::LocalTasks),
    #[command(flatten)]
    Client(Box<ClientCommand>),
    /// Save, check and restore backups
    #[command(after_help = "Examples:\n  cairn snapshot save monday.backup\n  cairn snapshot status monday.backup\n  \
        cairn snapshot restore monday.backup --data-dir n1")]
    Snapshot {
        #[command(flatten)]
        connection: Connection,
        #[command(subcommand)]
        command: snapshot::Snapshot,
    },
    /// Create a certificate authority, a cluster token, a sealing key and node certificates
    #[command(
        after_help = "Examples:\n  cairn credentials n1.example 10.0.0.1\n  cairn credentials n2.example 10.0.0.2\n\n\
        The authority, the token and the sealing key in the directory are reused, so that all nodes share them."
    )]
    Credentials(credentials::Credentials),
    /// Generate shell completions, manual pages and the schema of job files
    #[command(
        subcommand,
        after_help = "Examples:\n  source <(cairn generate completions bash)\n  cairn generate man ~/.local/share/man/man1"
    )]
    Generate(generate::Generate),
    /// Report the instances of a stopped node until it is back; started by the node
    #[command(hide = true)]
    Watchdog(stopped::RunWatchdog),
    /// Execute a command that is killed when its parent process dies; started by `lock`
    #[command(hide = true)]
    Beside {
        /// Process id of the parent
        parent: i32,
        /// Command and arguments
        #[arg(last = true, required = true)]
        command: Vec<String>,
    },
}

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
    let Variables { words, off, unknown } = Variables::read(std::env::vars_os(), &given)?;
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
        Err(error) => return cairn_cli::help::print(&error),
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
    let outlives_output = match &cli.command {
        Command::Client(command) => command.outlives_output(),
        command => matches!(command, Command::Dev(_) | Command::Start(_)),
    };
    let result = runtime.block_on(async {
        match cli.command {
            Command::Dev(dev) => dev.run().await.map(|()| 0),
            Command::Init(init) => init.run().await.map(|()| 0),
            Command::Reset(reset) => reset.run().await.map(|()| 0),
            Command::StopTasks(stop) => stop.run().await.map(|()| 0),
            #[cfg(target_os = "linux")]
            Command::LocalTasks(local) => local.run().map(|()| 0),
            Command::Watchdog(watchdog) => watchdog.run().await.map(|()| 0),
            Command::Generate(generate) => generate.run(Cli::command()).map(|()| 0),
            Command::Start(start) => start.run().await.map(|()| 0),
            Command::Setup(setup) => setup.run().await.map(|()| 0),
            Command::Credentials(credentials) => credentials.run().map(|()| 0),
            Command::Client(command) => command.run(&needs).await,
            Command::Snapshot { connection, command } => command.run(&connection).await.map(|()| 0),
            Command::Beside { .. } => {
                unreachable!("handled before the runtime was made")
            }
        }
    });
    match result {
        Ok(0) if !outlives_output => output::status(),
        Ok(status) => status,
        Err(failure) => cairn_cli::failure::report(&failure, &needs),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use cairn_cli::parse::{build_all, negatives_are_values};
    use clap::Args;

    use super::*;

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
        assert_eq!(visible, cairn_cli::help::GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect());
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
        let heading = cairn_cli::help::CONNECTION;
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
