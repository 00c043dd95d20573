//! Process logging: a reloadable level, and a buffer of recent lines.

use std::collections::VecDeque;
use std::io::{IsTerminal as _, Write};
use std::sync::{Mutex, OnceLock};

use cairn_model::error::NOTICE;
use cairn_model::limits::LOG_LINES_BYTES_KEPT;
use cairn_sys::terminal::stderr::Stderr;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Registry, fmt, reload};

const VARIABLE: &str = "CAIRN_LOG";

/// The modules of `cairn`, and the log targets of their code.
const TARGETS: &[(&str, &str)] = &[
    ("actor", "cairn_sdk::actor"),
    ("api", "cairn_node::api"),
    ("cli", "cairn_cli"),
    ("client", "cairn_sdk::client"),
    ("controller", "cairn_control::controller"),
    ("invoker", "cairn_server::invoker"),
    ("io", "cairn_model::io"),
    ("metrics", "cairn_metrics"),
    ("node", "cairn_node"),
    ("os", "cairn_drivers"),
    ("os", "cairn_sys"),
    ("raft", "cairn_raft"),
    ("scheduler", "cairn_control::scheduler"),
    ("server", "cairn_server"),
    ("sim", "cairn_sim"),
    ("state", "cairn_state"),
    ("state", "cairn_model"),
    ("worker", "cairn_worker"),
    ("workflow", "cairn_sdk::workflow"),
];

static LEVEL: OnceLock<reload::Handle<EnvFilter, Registry>> = OnceLock::new();
static RECENT: Mutex<VecDeque<u8>> = Mutex::new(VecDeque::new());

/// Starts logging to standard error. The variable `CAIRN_LOG` sets the filter (`info`, `cairn=debug`, …); the default
/// is warnings and notices.
pub fn start_logging() {
    let filter = std::env::var(VARIABLE).ok().and_then(|text| EnvFilter::try_new(with_crates(&text)).ok());
    let (filter, handle) = reload::Layer::new(filter.unwrap_or_else(default_level));
    let colours = std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let log = Registry::default()
        .with(filter)
        .with(fmt::layer().fmt_fields(EscapedFields).with_writer(|| Stderr).with_ansi(colours))
        .with(fmt::layer().fmt_fields(EscapedFields).with_writer(|| Recent).with_ansi(false));
    // This fails only if a subscriber is already installed, which then stays in use.
    if log.try_init().is_ok() {
        let _ = LEVEL.set(handle);
    }
}

/// Formats the fields of a line as usual, and escapes a terminal's commands in them.
struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&cairn_model::terminal::escape(&text))
    }
}

/// Adds the real targets to each directive that names a module by its path in `cairn`, such as `cairn::raft=debug`.
fn with_crates(filter: &str) -> String {
    let moved = filter.split(',').flat_map(|directive| {
        let path = directive.strip_prefix("cairn::").unwrap_or_default();
        TARGETS.iter().filter_map(move |(module, target)| Some(format!(",{target}{}", path.strip_prefix(module)?)))
    });
    std::iter::once(filter.to_owned()).chain(moved).collect()
}

fn default_level() -> EnvFilter {
    EnvFilter::new(format!("warn,{NOTICE}=info"))
}

/// Sets the level; `None` is the default. `CAIRN_LOG` takes precedence.
///
/// # Errors
/// The text is not a valid filter. A bare word must be a level, not a module name: otherwise a misspelt level would
/// silence the log.
pub fn set_level(level: Option<&str>) -> Result<(), String> {
    let parse = |text: &str| {
        let is_directive = |part: &str| part.contains('=') || !part.is_empty() && part.parse::<LevelFilter>().is_ok();
        let filter = EnvFilter::try_new(with_crates(text)).ok().filter(|_| text.split(',').all(is_directive));
        filter.ok_or_else(|| {
            format!("log_level {text:?}: write error, warn, info, debug or trace, or such as warn,cairn=debug")
        })
    };
    let filter = level.map(parse).transpose()?.unwrap_or_else(default_level);
    match LEVEL.get().filter(|_| std::env::var_os(VARIABLE).is_none()) {
        Some(handle) => handle.reload(filter).map_err(|error| error.to_string()),
        None => Ok(()),
    }
}

/// The latest lines.
pub fn recent() -> String {
    String::from_utf8_lossy(RECENT.lock().expect("no code panics while it holds the lines").make_contiguous())
        .into_owned()
}

struct Recent;

impl Write for Recent {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        let mut recent = RECENT.lock().expect("no code panics while it holds the lines");
        recent.extend(bytes);
        while recent.len() > LOG_LINES_BYTES_KEPT {
            while recent.pop_front().is_some_and(|byte| byte != b'\n') {}
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_module_of_the_library_selects_its_crates() {
        assert_eq!(with_crates("warn,cairn=debug"), "warn,cairn=debug");
        assert_eq!(with_crates("warn,cairn::raft::core=debug"), "warn,cairn::raft::core=debug,cairn_raft::core=debug");
        assert_eq!(with_crates("cairn::os=off"), "cairn::os=off,cairn_drivers=off,cairn_sys=off");
    }
}
