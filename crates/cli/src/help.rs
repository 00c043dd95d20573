//! Groups the commands in `cairn --help`, which clap cannot.

use clap::Command;

/// Each heading with its commands.
pub const GROUPS: [(&str, &[&str]); 7] = [
    (
        "Run work",
        &["run", "apply", "deploy", "job", "task", "compose", "secret", "vm", "volume", "network", "route", "proxy"],
    ),
    ("Workflows and actors", &["workflow", "object", "deployment", "actor", "app", "tuple"]),
    ("Keys and locks", &["kv", "lease", "lock", "elect"]),
    ("Run a node", &["dev", "init", "start", "stop-tasks", "reset"]),
    ("Operate a cluster", &["cluster", "worker", "top", "events", "snapshot", "restore", "alarm", "debug", "bench"]),
    ("Access", &["namespace", "auth", "token", "credentials", "audit"]),
    ("This command line", &["context", "generate"]),
];

pub(crate) fn grouped(root: Command) -> Command {
    let line = |name: &&str| Some(format!("  {name:<12} {}\n", root.find_subcommand(name)?.get_about()?));
    let groups =
        GROUPS.map(|(heading, names)| format!(" {heading}:\n{}", String::from_iter(names.iter().filter_map(line))));
    root.help_template(
        [
            "{about-with-newline}\n{usage-heading} {usage}\n\nCommands:\n",
            &groups.concat(),
            "\nOptions:\n{options}{after-help}",
        ]
        .concat(),
    )
}
