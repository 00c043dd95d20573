//! `cairn compose convert`: writes the job files that a first `up` would run.

use std::collections::BTreeMap;
use std::path::Path;

use cairn_compose::application::{Setting, services};
use cairn_compose::images::Builder;
use cairn_compose::load::absolute;
use cairn_compose::{Project, imports, job_file, secrets, volumes};
use cairn_model::error::Context;
use cairn_model::rules::namespace::DEFAULT;
use cairn_operate::compose::parse;
use serde::Serialize;

use crate::progress::Stderr;
use crate::workstation::ThisMachine;
use crate::{Connection, Failure, Output, output};

#[derive(Serialize)]
struct Converted<'a> {
    project: &'a str,
    files: Vec<&'a str>,
    builds: Vec<Vec<&'a str>>,
    secrets: &'a BTreeMap<String, String>,
}

pub(super) fn convert(
    connection: &Connection,
    project: &Project,
    dir: &Path,
    builder: Builder,
    mut setting: Setting,
) -> Result<(), Failure> {
    let mut services = services(project, &mut setting, builder, &Stderr, true)?;
    volumes::assign(&mut services, &setting.stored).map_err(Failure::Refused)?;
    volumes::pass_backups(&Stderr, &mut services).map_err(Failure::Refused)?;
    for name in
        imports::filled(&*project.checkout, &services, &setting.stored).keys().chain(setting.stored.external.keys())
    {
        tell!("warning: the volume {name} starts empty, unless you fill it first with cairn volume import");
    }
    let used = secrets::Prefixes::new(namespace(connection), &project.name).used(&services);
    let keys: BTreeMap<_, _> = used.into_iter().map(|(name, (start, _))| (name.clone(), format!("{start}1"))).collect();
    let mut files = Vec::new();
    for service in &services {
        let (path, text) =
            (dir.join(format!("{}.toml", service.job)), job_file::text(service, &project.name, &absolute(dir), &keys));
        parse(&ThisMachine::default(), service, &text, dir)?;
        if path.exists() {
            return Err(Failure::Refused(format!("{} exists; delete it, or choose another --dir", path.display())));
        }
        let job = &service.job;
        if let Some(owner) = service.owners.values().next() {
            if service.runs_once {
                tell!("warning: {job} waits until {owner} has a volume, which cairn volume import can create");
            }
            if *owner != service.first_instance() {
                tell!(
                    "warning: {job} uses the volume of {owner}; if cairn volume list has their data elsewhere, change volumes_of"
                );
            }
        }
        if service.has_host_path() {
            tell!("warning: {job} runs only on a worker that allows its paths; see: cairn worker allow-path --help");
        }
        files.push((path.display().to_string(), text));
    }
    cairn_sys::text::make_dir(dir).context(|| format!("create {}", dir.display()))?;
    for (path, text) in &files {
        // Interpolation may have put passwords there.
        cairn_sys::text::write_new(Path::new(path), text, true).context(|| format!("write {path}"))?;
    }
    let builds: Vec<_> = services.iter().flat_map(|it| &it.build).map(|it| builder.command(it)).collect();
    let paths: Vec<&str> = files.iter().map(|(path, _)| &**path).collect();
    match connection.output {
        Output::Json => output::json(&Converted { project: &project.name, files: paths, builds, secrets: &keys }),
        Output::Simple => paths.iter().for_each(|path| say!("{path}")),
        Output::Table => {
            for (name, place) in &keys {
                if secrets::is_key(place) {
                    say!("# first put the secret {name:?} into the key {place:?}");
                } else {
                    say!(
                        "# first, for the secret {name:?}: cairn secret set {place} -n {} --file FILE",
                        namespace(connection)
                    );
                }
            }
            let options = ["-n", namespace(connection)].into_iter().filter(|_| namespace(connection) != DEFAULT);
            let runs =
                paths.iter().map(|path| ["cairn", "job", "run", path].into_iter().chain(options.clone()).collect());
            builds.into_iter().chain(runs).for_each(|words| say!("{}", shlex::try_join(words).unwrap_or_default()));
        }
    }
    Ok(())
}

fn namespace(connection: &Connection) -> &str {
    connection.namespace.as_deref().filter(|name| !name.is_empty()).unwrap_or(DEFAULT)
}
