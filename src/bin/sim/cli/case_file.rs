//! Reads a case file. Users edit these, so a mistake must not look like a crash of the product.

use std::io::Read;
use std::path::Path;

use cairn_model::limits::{ELECTION_TIMEOUT_MAX, ELECTION_TIMEOUT_MIN, MESSAGE_BYTES_MAX};
use cairn_sim::plan::Plan;
use cairn_sim::plan::fault::Places;
use cairn_sim::run::script::{Level, Script};
use cairn_sim::run::shrink::Case;
use serde_json::Value;

const FILE_BYTES_MAX: u64 = 16 << 20;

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
        let script = parse_script(json.clone(), level)?;
        if let Some((_, plan)) = script.parts() {
            let known = serde_json::to_value(plan).expect("numbers and names become JSON");
            for field in json["plan"].as_object().into_iter().flat_map(|plan| plan.keys()) {
                if known.get(field).is_none() {
                    eprintln!("warning: {}: a plan has no field {field:?}, so it is ignored", path.display());
                }
            }
            check(plan)?;
        }
        script.check()?;
        Ok(script)
    };
    parse().map_err(|why: String| format!("read {}: {why}", path.display()))
}

/// Parses each level by itself, because the errors of a tagged enum would not name the field.
fn parse_script(mut json: Value, wanted: Option<Level>) -> Result<Script, String> {
    fn parse<T: serde::de::DeserializeOwned>(json: &Value) -> Result<T, String> {
        serde_path_to_error::deserialize(json).map_err(|error| error.to_string())
    }
    let named = json.as_object_mut().and_then(|fields| fields.remove("level"));
    let named = named.map(|name| parse::<Level>(&name).map_err(|why| format!("level: {why}"))).transpose()?;
    if let (Some(named), Some(wanted)) = (named, wanted)
        && named != wanted
    {
        return Err(format!("its level is {}, and not {}", named.name(), wanted.name()));
    }
    Ok(match named.or(wanted).unwrap_or_default() {
        Level::Core => Script::Core(parse(&json)?),
        Level::Control => Script::Control(parse(&json)?),
        _ if json.get("draws").is_some() => Script::Nodes(parse(&json)?),
        _ => Script::Nodes(parse::<Case>(&json)?.into()),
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
    for (_, fault) in &plan.faults {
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
        }
    }
}
