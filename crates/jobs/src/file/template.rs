//! The `[template.NAME]` tables of a job's file.

use std::path::PathBuf;

use cairn_model::error::{Context, Fault};
use cairn_model::limits::TEMPLATES_BYTES_MAX;
use cairn_model::proto::v1::Template;
use cairn_model::proto::v1::template::OnChange;
use schemars::JsonSchema;
use serde::Deserialize;
use toml::Table;

use super::Origin;
use super::vars::Vars;
use crate::units::signal;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct TemplateFile {
    /// The template, in the syntax of MiniJinja.
    text: Option<String>,
    /// File with the template, in place of `text`.
    file: Option<PathBuf>,
    /// When its inputs change: "restart", "none", or a signal such as "HUP". Default: "restart".
    on_change: Option<String>,
    /// USER or USER:GROUP of the image.
    #[serde(default)]
    owner: String,
    /// Permissions in octal. Default: "600".
    #[schemars(with = "Option<String>")]
    mode: Option<toml::Value>,
}

pub(super) fn read_all(table: Table, origin: &dyn Origin, vars: &mut Vars) -> Result<Vec<Template>, Fault> {
    let mut templates = Vec::new();
    for (name, value) in table {
        if let Some((rest, _)) = value.as_table().and_then(|table| table.iter().find(|(_, value)| value.is_table())) {
            return Err(Fault::new(format!("a name with a dot needs quotes: write [template.\"{name}.{rest}\"]")));
        }
        let what = || format!("read the template {name:?}");
        templates.push(read(&name, value.try_into().context(what)?, origin, vars).context(what)?);
    }
    Ok(templates)
}

fn read(name: &str, file: TemplateFile, origin: &dyn Origin, vars: &mut Vars) -> Result<Template, Fault> {
    let text = match (file.text, file.file.map(|path| origin.dir().join(path))) {
        (Some(text), None) => text,
        (None, Some(path)) => vars.fill(&origin.read_text(&path).context(|| format!("read {}", path.display()))?)?,
        _ => return Err(Fault::new("write either text = \"...\" or file = \"PATH\"")),
    };
    if text.len() > TEMPLATES_BYTES_MAX {
        return Err(Fault::new(format!("it has {} bytes; at most {TEMPLATES_BYTES_MAX}", text.len())));
    }
    let (on_change, signal) = match file.on_change.as_deref() {
        None | Some("restart") => (OnChange::Restart, String::new()),
        Some("none") => (OnChange::Nothing, String::new()),
        Some(other) => {
            let wrong = |why| Fault::new(format!("on_change: {why}, or \"restart\" or \"none\""));
            (OnChange::Signal, signal(other).map_err(wrong)?)
        }
    };
    let names = |function: &str, has_default: bool| {
        let calls = calls(&text, function).filter(|(_, has_more)| *has_more == has_default);
        let mut names: Vec<String> = calls.map(|(name, _)| name.into()).collect();
        names.sort();
        names.dedup();
        names
    };
    let (keys, optional_keys, services) = (names("key", false), names("key", true), names("service", false));
    let (secrets, optional_secrets) = (names("secret", false), names("secret", true));
    // A number would be read as a decimal one.
    let octal =
        |value: &toml::Value| u32::from_str_radix(value.as_str()?, 8).ok().filter(|it| (1..=0o777).contains(it));
    let wrong =
        |value| Fault::new(format!("mode = {value}: write octal digits in quotes, up to \"777\", such as \"644\""));
    let mode = file.mode.map(|value| octal(&value).ok_or_else(|| wrong(value))).transpose()?.unwrap_or(0);
    let (name, on_change, owner) = (name.into(), on_change.into(), file.owner);
    let template = Template {
        name,
        text,
        on_change,
        signal,
        keys,
        optional_keys,
        services,
        secrets,
        optional_secrets,
        owner,
        mode,
    };
    origin.check_template(&template).map_err(Fault::new)?;
    Ok(template)
}

/// The calls of a function whose first argument is a quoted text: that text, and whether more arguments follow. The
/// cluster must know what a template reads before it is rendered.
fn calls<'a>(text: &'a str, function: &'a str) -> impl Iterator<Item = (&'a str, bool)> {
    code(text).flat_map(move |code| {
        code.match_indices(function).filter_map(move |(at, _)| {
            let is_whole = !code[..at].ends_with(|it: char| it.is_alphanumeric() || "_.".contains(it));
            let arguments =
                code[at + function.len()..].trim_start().strip_prefix('(').filter(|_| is_whole)?.trim_start();
            let quote = arguments.chars().next().filter(|it| ['"', '\''].contains(it))?;
            let (name, rest) = arguments[1..].split_once(quote)?;
            let next = rest.trim_start().chars().next().filter(|it| [',', ')'].contains(it))?;
            Some((name, next == ','))
        })
    })
}

/// The expressions and statements of a template, without its comments and its plain text.
fn code(mut text: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        loop {
            let tags = [("{{", "}}"), ("{%", "%}"), ("{#", "#}")];
            let (at, close) = tags.into_iter().filter_map(|(open, close)| Some((text.find(open)?, close))).min()?;
            let (inside, rest) = text[at + 2..].split_once(close)?;
            let is_raw = inside.trim_matches(|it: char| it.is_whitespace() || "+-".contains(it)) == "raw";
            text = if is_raw { rest.split_once("endraw")?.1 } else { rest };
            if close != "#}" {
                return Some(inside);
            }
        }
    })
}
