//! `cairn job export` and `validate`.

use std::collections::BTreeSet;
use std::path::PathBuf;

use cairn_jobs::file;
use cairn_operate::apply::order;
use cairn_operate::job::find;
use serde::Serialize;

use super::file::{Vars, read};
use crate::workstation::ThisMachine;
use crate::{Connection, Failure, Output, output};

pub(super) async fn export(connection: &Connection, name: &str, version: Option<u64>) -> Result<(), Failure> {
    let (job, reply) = find(&connection.client()?, name).await?;
    let version = version.unwrap_or(job.version);
    let missing = || {
        Failure::Refused(format!(
            "version {version} of job {name} is not in its history; see: cairn job history {name}"
        ))
    };
    let spec =
        reply.versions.into_iter().find(|it| it.version == version).and_then(|it| it.spec).ok_or_else(missing)?;
    if !file::is_exact(&spec) {
        tell!("warning: no file says exactly what job {name} has; `cairn job plan` shows the difference");
    }
    match connection.output {
        // A `serde_json::Value` would sort the steps and templates, and so make another version.
        Output::Json => say!("{}", serde_json::to_string_pretty(&file::export(&spec)).expect("a table becomes JSON")),
        Output::Table | Output::Simple => {
            let text = file::export(&spec).to_string();
            output::value(text.strip_suffix('\n').unwrap_or(&text).as_bytes());
        }
    }
    Ok(())
}

#[derive(Serialize)]
struct Validated {
    file: String,
    error: Option<String>,
}

/// Returns the exit status.
pub(super) async fn validate(connection: &Connection, given: &[PathBuf], vars: &Vars) -> Result<i32, Failure> {
    let mut paths = Vec::new();
    for path in given {
        let files = if path.is_dir() { super::file::paths(path, ".toml")? } else { [path.clone()].into() };
        if files.is_empty() {
            return Err(Failure::Refused(format!("{} has no *.toml file", path.display())));
        }
        paths.extend(files);
    }
    let mut valid = Vec::new();
    let mut documents = Vec::new();
    for path in &paths {
        let file = path.display().to_string();
        let checked = match read(path, vars, connection) {
            Ok(mut local) => {
                local.pin(&ThisMachine::default(), None).await.map(|()| local).map_err(|failure| failure.about(&file))
            }
            Err(fault) => Err(fault.into()),
        };
        match (&checked, connection.output) {
            (_, Output::Json) => {
                documents.push(Validated { file, error: checked.as_ref().err().map(Failure::to_string) })
            }
            (Ok(_), Output::Table) => say!("{file} is valid"),
            (Ok(local), Output::Simple) => output::simple(&[&file, &local.draft.spec.name]),
            (Err(failure), _) => tell!("error: {failure}"),
        }
        valid.extend(checked.ok());
    }
    if connection.output == Output::Json {
        output::json(&documents);
    }
    if valid.len() < paths.len() {
        return Ok(1);
    }
    let mut names = BTreeSet::new();
    for name in valid.iter().map(|it| &it.draft.spec.name).filter(|name| !names.insert(*name)) {
        let why = format!("several files are the job {name}, so they cannot be applied together");
        if matches!(given, [_folder]) {
            return Err(Failure::Refused(why));
        }
        tell!("warning: {why}");
    }
    order::of(&Vec::from_iter(valid.iter().map(|it| &it.draft))).map_err(Failure::Refused)?;
    Ok(vars.check_used(&valid).map(|()| 0)?)
}
