//! Fills in what is known only when an attempt starts: its ports, its directories, and the secrets inside longer values.

use std::io;

use cairn_model::io::{Launch, LaunchRequest, NamedPort, Rendered, lookup, port_variables, substitute, variable};
use cairn_model::rules::package::ARTIFACT_DIR;
use cairn_model::rules::secret::{Part, has_secrets, parts, parts_with_secrets};
pub use cairn_model::rules::template::TEMPLATE_DIR;

use crate::template;

/// Where the program finds its directories.
pub struct Directories {
    /// Has a directory for each name in `volumes`.
    pub volumes: String,
    /// Has the templates and the artifacts.
    pub templates: String,
}

/// The request without placeholders, and its rendered templates.
///
/// # Errors
/// `InvalidData`: a template cannot be rendered.
pub fn resolve(
    request: &LaunchRequest,
    ports: Vec<NamedPort>,
    directories: &Directories,
    isolated: template::Isolation<'_>,
) -> io::Result<(LaunchRequest, Rendered)> {
    let options = &request.options;
    let inside = ports.iter().map(|(name, number)| (name.clone(), options.published(name, *number).1));
    let mut variables = port_variables(&inside.collect::<Vec<_>>());
    let volume = |name: &String| (variable("VOLUME", name), format!("{}/{name}", directories.volumes));
    variables.extend(cairn_model::rules::volume::sharing::names(options).map(volume));
    variables.extend(options.templates.first().map(|_| (TEMPLATE_DIR.into(), directories.templates.clone())));
    let artifacts = options.package.iter().flat_map(|package| &package.artifacts);
    variables.extend(artifacts.take(1).map(|_| (ARTIFACT_DIR.into(), directories.templates.clone())));
    let secrets = compose_secrets(request, &variables);
    let launch = Launch { ports, secrets, ..request.launch.clone().with_variables(&variables) };
    let rendered = template::render(request, &launch.env, isolated)?;
    let mut request = request.clone();
    request.launch = launch;
    Ok((request, rendered))
}

/// The values of the variables that hold secrets. Nothing in a key's value is taken for a placeholder.
fn compose_secrets(request: &LaunchRequest, variables: &[(String, String)]) -> Vec<(String, String)> {
    let (wanted, values) = (&request.options.secrets, &request.launch.secrets);
    let value_of = |key: &str, name: &str| {
        let found = wanted.iter().zip(values).find(|(secret, _)| secret.key == key && secret.name == name);
        found.map(|(_, (_, value))| value.clone()).unwrap_or_default()
    };
    let fill = |part| match part {
        Part::Text(text) => substitute(text, |name| lookup(variables, name)),
        Part::Key(key) => value_of(key, ""),
        Part::Secret(name) => value_of("", name),
    };
    let compose = |(at, (name, value)): (usize, &(String, String))| match wanted.get(at).map_or("", |it| &it.text) {
        "" => (name.clone(), value.clone()),
        text if has_secrets(&request.options, name) => {
            (name.clone(), parts_with_secrets(text).into_iter().map(fill).collect())
        }
        text => (name.clone(), parts(text).into_iter().map(fill).collect()),
    };
    values.iter().enumerate().map(compose).collect()
}

#[cfg(test)]
mod tests {
    use cairn_model::proto::v1::{Attempt, EnvVar, Secret, Task, TaskOptions, TaskPhase, TaskSpec};

    use super::*;

    #[test]
    fn placeholders_are_filled_once_and_only_in_the_users_text() {
        let text = r"pg://{key:/user}:{key:/password}@db:$PORT_DB/\{key:/no} {key: 1} {secret:a}";
        let secret =
            |key: &str| Secret { variable: "URL".into(), key: key.into(), text: text.into(), ..Default::default() };
        let var = |name: &str, value: &str| EnvVar { name: name.into(), value: value.into() };
        let options = TaskOptions {
            secrets: vec![secret("/user"), secret("/password")],
            volumes: vec!["my-data".into()],
            ..Default::default()
        };
        let task = Task {
            spec: Some(TaskSpec { env: vec![var("DIR", "${VOLUME_MY_DATA}/pg $HOME")], ..Default::default() }),
            secrets: vec![var("URL", "ann"), var("URL", "$PORT_DB{key:/user}")],
            attempts: vec![Attempt::default()],
            phase: TaskPhase::Assigned.into(),
            ..Default::default()
        };
        let request = LaunchRequest::new(crate::launch::launch(&task).unwrap(), options, None, None, None);
        let directories = Directories { volumes: "/v".into(), templates: "/t".into() };
        let launch = resolve(&request, vec![("db".into(), 5432)], &directories, &template::run_job).unwrap().0.launch;
        assert_eq!(lookup(&launch.env, "DIR").unwrap(), "/v/my-data/pg $HOME");
        assert_eq!(
            lookup(&launch.secrets, "URL").unwrap(),
            "pg://ann:$PORT_DB{key:/user}@db:5432/{key:/no} {key: 1} {secret:a}"
        );
    }
}
