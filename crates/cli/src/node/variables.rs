//! The options of `cairn start` as environment variables: `CAIRN_START_KEYS_QUOTA=4Gi` is `--keys-quota 4Gi`.
//!
//! The prefix keeps them apart from the variables of clients and tasks. They are turned into words of the command line,
//! because clap takes only one variable for an option, and some options have a released one.

use std::collections::BTreeMap;
use std::ffi::OsString;

use cairn_model::rules::task::START_VARIABLES;
use clap::builder::{BoolishValueParser, TypedValueParser as _};
use clap::error::ErrorKind;
use clap::{Arg, ArgAction, Args, Command};

/// What the environment adds to a command line.
#[derive(Debug, Default, PartialEq)]
pub struct Variables {
    /// The options, as words.
    pub words: Vec<OsString>,
    /// The flags that are turned off, also if the configuration file sets them.
    pub off: Vec<String>,
    /// The variables with the prefix that belong to no option.
    pub unknown: Vec<String>,
}

fn name_of(option: &str) -> String {
    format!("{START_VARIABLES}{}", option.to_uppercase().replace('-', "_"))
}

/// Adds an option's variable to its text in `--help`.
pub fn document(option: Arg) -> Arg {
    let Some((long, help)) = option.get_long().zip(option.get_long_help().or(option.get_help())) else { return option };
    let help = format!("{help}\n\n[env: {}]", name_of(long));
    option.long_help(help)
}

/// Whether a command line has an option.
pub fn is_among(words: &[OsString], long: &str) -> bool {
    words.iter().any(|word| word.to_string_lossy().split('=').next().and_then(|it| it.strip_prefix("--")) == Some(long))
}

impl Variables {
    /// Reads the variables of the `Options` that the command line `given` lacks. An empty one counts as unset.
    ///
    /// # Errors
    /// A value is invalid.
    pub fn read<Options: Args>(
        environment: impl Iterator<Item = (OsString, OsString)>,
        given: &[OsString],
    ) -> Result<Self, clap::Error> {
        let named = environment.filter_map(|(name, value)| Some((name.into_string().ok()?, value)));
        let mut set: BTreeMap<_, _> =
            named.filter(|(name, value)| name.starts_with(START_VARIABLES) && !value.is_empty()).collect();
        let command = Options::augment_args(Command::new("start")).no_binary_name(true);
        let mut found = Self::default();
        for option in command.get_arguments() {
            let Some(long) = option.get_long() else { continue };
            let name = name_of(long);
            let Some(value) = set.remove(&name).filter(|_| !is_among(given, long)) else { continue };
            let invalid = |why: &str| clap::Error::raw(ErrorKind::InvalidValue, format!("{name}: {why}\n"));
            let text = value.to_str().ok_or_else(|| invalid("the value is not UTF-8"))?;
            let words = match option.get_action() {
                ArgAction::SetTrue => match BoolishValueParser::new().parse_ref(&command, None, &value) {
                    Ok(true) => vec![format!("--{long}")],
                    Ok(false) => {
                        found.off.push(long.into());
                        continue;
                    }
                    Err(_) => return Err(invalid(&format!("{text:?} is neither true nor false"))),
                },
                ArgAction::Append => text.split(',').map(|item| format!("--{long}={}", item.trim())).collect(),
                _ => vec![format!("--{long}={text}")],
            };
            // Each is parsed alone, so that an error can name its variable.
            if let Err(error) = command.clone().try_get_matches_from(&words) {
                let error = error.to_string();
                return Err(invalid(error.trim_start_matches("error: ").split("\n\n").next().unwrap_or_default()));
            }
            found.words.extend(words.into_iter().map(OsString::from));
        }
        found.unknown = set.into_keys().collect();
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::start::Start;

    fn read(variables: &[(&str, &str)], given: &[&str]) -> Result<Variables, String> {
        let environment = variables.iter().map(|(name, value)| (format!("CAIRN_{name}").into(), value.into()));
        Variables::read::<Start>(environment, &Vec::from_iter(given.iter().map(OsString::from)))
            .map_err(|it| it.to_string())
    }

    #[test]
    fn variables_fill_in_what_the_command_line_lacks() {
        let variables = [
            ("START_CPU", "2"),
            ("START_MEMORY", "1Gi"),
            ("START_DISK", ""),
            ("START_LABEL", "zone=a, rack=1"),
            ("START_BOOTSTRAP", "1"),
            ("START_INSECURE", "false"),
            ("START_LABELS", "zone=a"),
            ("NAME", "of a client"),
        ];
        let found = read(&variables, &["start", "--cpu=4"]).unwrap();
        assert_eq!(found.words, ["--bootstrap", "--memory=1Gi", "--label=zone=a", "--label=rack=1"]);
        assert_eq!(found.off, ["insecure"]);
        assert_eq!(found.unknown, ["CAIRN_START_LABELS"]);
    }

    #[test]
    fn an_error_names_the_variable_and_the_value() {
        for name in ["START_CPU", "START_STANDBY", "START_ROLE"] {
            let error = read(&[(name, "many")], &[]).unwrap_err();
            assert!(error.contains(name) && error.contains("many"), "{error}");
        }
    }
}
