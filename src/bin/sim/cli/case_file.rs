//! Reads a case file. Users edit these, so a mistake must not look like a crash of the product.

use std::io::Read;
use std::path::Path;
use std::time::Duration;

use cairn_model::limits::{APPENDS_IN_FLIGHT_MAX, ELECTION_TIMEOUT_MAX, ELECTION_TIMEOUT_MIN, MESSAGE_BYTES_MAX};
use cairn_sim::plan::Plan;
use cairn_sim::plan::fault::Places;
use cairn_sim::run::script::{Level, Script};
use cairn_sim::run::shrink::Case;
use cairn_state::format;
use serde_json::Value;

const FILE_BYTES_MAX: u64 = 16 << 20;
/// A later fault is a mistake in its unit: whole nodes need a quarter of an hour for a virtual day.
const FAULTS_END_MAX: Duration = Duration::from_secs(86_400);

/// Reads and checks a case. Warns of unknown fields, which another version may have written. A file that names no
/// level has only a seed and a plan, and runs at `level`.
///
/// # Errors
/// The file cannot be read, or its plan cannot be run.
pub fn read(path: &Path, level: Option<Level>) -> Result<Script, String> {
    let parse = || {
        let mut text = String::new();
        let file = std::fs::File::open(path).map_err(|error| error.to_string())?;
        file.take(FILE_BYTES_MAX + 1).read_to_string(&mut text).map_err(|error| error.to_string())?;
        if text.len() as u64 > FILE_BYTES_MAX {
            return Err(format!("it has more than {FILE_BYTES_MAX} bytes"));
        }
        let json: Value =
            serde_json::from_str(text.trim_start_matches('\u{feff}')).map_err(|error| error.to_string())?;
        let warn =
            |field: String| eprintln!("warning: {}: a case has no field {field}, so it is ignored", path.display());
        let script = parse_script(json, level, &warn)?;
        if let Some((_, plan)) = script.parts() {
            check(plan)?;
        }
        script.check()?;
        Ok(script)
    };
    parse().map_err(|why: String| format!("read {}: {why}", path.display()))
}

/// Parses each level by itself, because the errors of a tagged enum would not name the field.
fn parse_script(mut json: Value, wanted: Option<Level>, unknown: &dyn Fn(String)) -> Result<Script, String> {
    fn parse<T: serde::de::DeserializeOwned>(json: &Value, unknown: &dyn Fn(String)) -> Result<T, String> {
        let mut note = |field: serde_ignored::Path<'_>| unknown(field.to_string());
        serde_path_to_error::deserialize(serde_ignored::Deserializer::new(json, &mut note)).map_err(|it| it.to_string())
    }
    let named = json.as_object_mut().and_then(|fields| fields.remove("level"));
    let named = named.map(|name| parse::<Level>(&name, unknown).map_err(|why| format!("level: {why}"))).transpose()?;
    if let (Some(named), Some(wanted)) = (named, wanted)
        && named != wanted
    {
        return Err(format!("its level is {}, and not {}", named.name(), wanted.name()));
    }
    let guessed = if json.get("steps").is_some() { Level::Control } else { Level::Nodes };
    Ok(match named.or(wanted).unwrap_or(guessed) {
        Level::Core => Script::Core(parse(&json, unknown)?),
        Level::Control => Script::Control(parse(&json, unknown)?),
        _ if json.get("draws").is_some() => Script::Nodes(parse(&json, unknown)?),
        _ => Script::Nodes(parse::<Case>(&json, unknown)?.into()),
    })
}

fn check(plan: &Plan) -> Result<(), String> {
    let hosts_max = Places::BITS as usize;
    let bounds = [
        ("nodes", plan.nodes, 1..=hosts_max),
        ("workers", plan.workers, 0..=hosts_max.saturating_sub(plan.nodes)),
        ("voters_max", plan.voters_max, 1..=hosts_max),
        ("keys", plan.keys as usize, usize::from(plan.clients > 0)..=1 << 32),
        ("value_bytes", plan.value_bytes, 0..=MESSAGE_BYTES_MAX),
        ("chunk_bytes", plan.chunk_bytes, 1..=MESSAGE_BYTES_MAX),
        ("old_format", plan.old_format as usize, 0..=format::NEWEST as usize),
        ("appends", plan.flow.appends, 1..=APPENDS_IN_FLIGHT_MAX),
        ("uncommitted_bytes", plan.flow.uncommitted_bytes as usize, plan.flow.append_bytes as usize..=usize::MAX),
        ("slow_permille", plan.weather.slow_permille as usize, 0..=1_000),
        ("stall_permille", plan.weather.stall_permille as usize, 0..=1_000),
        ("lose_permille", plan.weather.lose_permille as usize, 0..=1_000),
        ("repeat_permille", plan.weather.repeat_permille as usize, 0..=1_000),
    ];
    for (field, value, bound) in bounds {
        if !bound.contains(&value) {
            return Err(format!("{field} is {value}, and must be from {} to {}", bound.start(), bound.end()));
        }
    }
    if !(ELECTION_TIMEOUT_MIN..=ELECTION_TIMEOUT_MAX).contains(&plan.election_timeout) {
        let bounds = format!("from {ELECTION_TIMEOUT_MIN:?} to {ELECTION_TIMEOUT_MAX:?}");
        return Err(format!("election_timeout is {:?}, and must be {bounds}", plan.election_timeout));
    }
    let (min, max) = (plan.weather.delay_min, plan.weather.delay_max);
    if min > max {
        return Err(format!("delay_min is {min:?}, and must be at most delay_max, {max:?}"));
    }
    for (at, fault) in &plan.faults {
        if at.saturating_add(fault.span()) > FAULTS_END_MAX {
            return Err(format!("{fault:?} begins at {at:?}, and must end within {FAULTS_END_MAX:?}"));
        }
        if let Some(node) = fault.places().into_iter().find(|node| !plan.places().contains(node)) {
            return Err(format!("{fault:?} names the node {node}, and the nodes are 0 to {}", plan.places().end - 1));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use cairn_sim::run::Mode;

    use super::*;

    #[test]
    fn every_plan_that_a_seed_draws_is_accepted() {
        for mode in [Mode::default(), Mode { model: true, ..Mode::default() }] {
            for seed in 0..2_000 {
                assert_eq!(check(&Case::of_seed(seed, mode).plan), Ok(()), "seed {seed}");
            }
            for aim in cairn_sim::plan::aim::names() {
                assert_eq!(check(&Case::of_seed(0, Mode { aim: Some(aim), ..mode }).plan), Ok(()), "{aim}");
            }
        }
    }
}
