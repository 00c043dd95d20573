//! Writes the manual's page on the configuration from the options of `cairn start`.

use std::collections::BTreeMap;
use std::io::Write as _;

use clap::{Arg, ArgAction, Args as _, Command};

use super::config::Config;
use super::start::Start;

const HEAD: &str = r#"# Configuration

<!-- Generated from crates/cli/src/node: UPDATE_GOLDENFILES=1 cargo test -p cairn-cli -->

A node takes its options from the command line, from variables, or from a file. These three set the same quota:

```
cairn start --keys-quota 4Gi
CAIRN_START_KEYS_QUOTA=4Gi cairn start
cairn start --config cairn.toml            # with the line: keys_quota = "4Gi"
```

The [package](../guides/install.md) reads `/etc/cairn/cairn.toml`, and [`cairn setup`](../guides/going-live.md) writes that file for you. An unknown key is an error.

## Environment variables

An option's variable is `CAIRN_START_` and its name in capitals. A flag takes `true` or `false`, and a repeatable option a list with commas. An empty variable counts as
unset, and an unknown one gets a warning. Clients ignore these variables, and tasks do not inherit them.

The command line comes first, then these variables, then the shorter ones that `--help` shows for some options, and then the file.

## Changes without a restart

A node rereads its certificates, its tokens, its sealing key and `log_level` within two seconds of a change. `systemctl reload cairn` (SIGHUP) does that at once; a node that has
a controlling terminal stops instead. An invalid file, or a certificate that other members would refuse, changes nothing and is logged. Open connections are not
affected. All other keys need a restart.
"#;

const TAIL: &str = r#"
## Keys without an option

| key | meaning |
|---|---|
| `log_level` | What the node [logs](monitoring.md#logs), such as `"info"` or `"warn,cairn=debug"`. |
| `firecracker` | A table with the program and the default files of [microVMs](firecracker.md). |
"#;

/// The keys of the file, as its parser lists them when it meets an unknown one.
fn keys() -> Vec<String> {
    let error = Config::parse("file", "unknown = 1").unwrap_err().to_string();
    let (_, expected) = error.split_once("expected one of").unwrap();
    expected.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

fn row(option: &Arg, key: Option<&str>) -> String {
    let long = option.get_long().unwrap();
    let key = match (key, option.get_action()) {
        (None, _) => String::new(),
        (Some("resources"), _) => "`resources = { gpu = 2 }`".into(),
        (Some(key), ArgAction::Append) => format!("`{key} = […]`"),
        (Some(key), ArgAction::SetTrue) => format!("`{key} = true`"),
        (Some(key), _) => format!("`{key}`"),
    };
    let help = option.get_long_help().unwrap().to_string();
    let mut sentences = Vec::new();
    let mut default = String::new();
    for paragraph in help.split("\n\n").filter(|paragraph| !paragraph.starts_with("[env:")) {
        let (text, note) = paragraph.split_once(" [default: ").unwrap_or((paragraph, ""));
        default += note.trim_end_matches(']');
        sentences.push(format!("{}.", text.trim_end_matches('.')));
    }
    for value in option.get_possible_values().iter().filter(|value| value.get_help().is_some()) {
        sentences.push(format!("`{}`: {}.", value.get_name(), value.get_help().unwrap()));
    }
    format!("| `--{long}` | {key} | {default} | {} |\n", sentences.join(" "))
}

#[test]
fn the_manual_has_every_option_and_key() {
    let command = Start::augment_args(Command::new("start"));
    let mut keys = keys();
    let mut sections = BTreeMap::<_, String>::new();
    for option in command.get_arguments() {
        let name = option.get_long().unwrap().replace('-', "_");
        let found = keys.iter().position(|key| *key == name || *key == format!("{name}s"));
        let key = found.map(|at| keys.remove(at));
        *sections.entry(option.get_help_heading()).or_default() += &row(option, key.as_deref());
    }
    assert_eq!(keys, ["log_level", "firecracker"], "these have no option, so TAIL must describe them");
    let mut page = HEAD.to_owned();
    for (heading, rows) in sections {
        let heading = heading.unwrap_or("Node");
        page += &format!("\n## {heading}\n\n| option | key | default | meaning |\n|---|---|---|---|\n{rows}");
    }
    page += TAIL;
    let mut mint = goldenfile::Mint::new("../../docs/reference");
    mint.new_goldenfile("configuration.md").unwrap().write_all(page.as_bytes()).unwrap();
}
