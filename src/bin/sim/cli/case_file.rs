//! Reads a case file. Users edit these, so a mistake must not look like a crash of the product.

use std::io::Read;
use std::path::Path;

use cairn_model::limits::MESSAGE_BYTES_MAX;
use cairn_sim::plan::Plan;
use cairn_sim::plan::fault::Places;
use cairn_sim::run::shrink::Case;

const FILE_BYTES_MAX: u64 = 16 << 20;

/// Reads and checks a case. Warns of unknown fields, which another version may have written.
///
/// # Errors
/// The file cannot be read, or its plan cannot be run.
pub fn read(path: &Path) -> Result<Case, String> {
    let parse = || {
        let mut text = String::new();
        let file = std::fs::File::open(path).map_err(|error| error.to_string())?;
        file.take(FILE_BYTES_MAX + 1).read_to_string(&mut text).map_err(|error| error.to_string())?;
        if text.len() as u64 > FILE_BYTES_MAX {
            return Err(format!("it has more than {FILE_BYTES_MAX} bytes"));
        }
        let json: serde_json::Value =
            serde_json::from_str(text.trim_start_matches('\u{feff}')).map_err(|error| error.to_string())?;
        let case: Case = serde_path_to_error::deserialize(&json).map_err(|error| error.to_string())?;
        let known = serde_json::to_value(&case.plan).expect("numbers and names become JSON");
        for field in json["plan"].as_object().into_iter().flat_map(|plan| plan.keys()) {
            if known.get(field).is_none() {
                eprintln!("warning: {}: a plan has no field {field:?}, so it is ignored", path.display());
            }
        }
        check(&case.plan)?;
        Ok(case)
    };
    parse().map_err(|why: String| format!("read {}: {why}", path.display()))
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
