//! Renders a task's templates with MiniJinja, and follows their inputs while its attempt runs.

pub mod trial;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use cairn_model::io::{LaunchRequest, Launcher, Rendered};
use cairn_model::limits::{RENDERED_BYTES_MAX, TROUBLE_BYTES_MAX};
use cairn_model::proto::v1::EnvVar;
use cairn_model::proto::v1::template::OnChange;
use cairn_model::proto::v1::{SecretValue, Template, TemplateStatus};
use cairn_model::rules::{namespace, publish, task};
use minijinja::syntax::SyntaxConfig;
use minijinja::value::Rest;
use minijinja::{AutoEscape, Environment, Error, ErrorKind, UndefinedBehavior, Value, context};
use prost::Message as _;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use crate::traefik;

/// Instructions that one template may execute. Rendering shares a thread with the extension of deadlines.
const FUEL: u64 = 500_000;

type Keys = Arc<BTreeMap<String, String>>;

/// The input of the process that renders.
#[derive(Clone, PartialEq, prost::Message)]
struct Job {
    #[prost(message, repeated, tag = "1")]
    templates: Vec<Template>,
    #[prost(message, repeated, tag = "2")]
    keys: Vec<EnvVar>,
    #[prost(message, repeated, tag = "3")]
    env: Vec<EnvVar>,
    #[prost(string, tag = "4")]
    namespace: String,
    #[prost(bool, tag = "5")]
    is_strict: bool,
    /// Only parses the templates.
    #[prost(bool, tag = "6")]
    is_check: bool,
    #[prost(message, repeated, tag = "7")]
    secrets: Vec<SecretValue>,
    /// With `is_check`: gives the warnings of a [`trial`] as each template's text.
    #[prost(bool, tag = "8")]
    is_trial: bool,
}

/// Runs an encoded job, and returns the texts or the first error as JSON. A template can exhaust the caller's stack,
/// memory or time.
///
/// # Errors
/// The job does not decode.
pub fn run_job(job: &[u8]) -> io::Result<Vec<u8>> {
    let job = Job::decode(job)?;
    let keys: Keys = Arc::new(job.keys.into_iter().map(|key| (key.name, key.value)).collect());
    let env: Vec<_> = job.env.into_iter().map(|it| (it.name, it.value)).collect();
    let texts = job.templates.iter().map(|template| match job.is_check {
        true if job.is_trial => Ok(trial::run(template, &env)),
        true => check_syntax(&template.name, &template.text).map(|()| String::new()),
        false if binary_file(template, &job.secrets).is_some() => Ok(String::new()),
        false => render_one(template, &keys, &job.secrets, (&job.namespace, &env), job.is_strict),
    });
    let cut = |why: String| task::cut(&why, 2 * RENDERED_BYTES_MAX).to_owned();
    Ok(serde_json::to_vec(&texts.collect::<Result<Vec<_>, _>>().map_err(cut))?)
}

/// Runs a job of [`run_job`]; see [`Launcher::render_isolated`].
pub type Isolation<'a> = &'a dyn Fn(&[u8]) -> io::Result<Vec<u8>>;

/// Renders all templates of an attempt whose variables are `env`. An error of the kind `InvalidData` is the task's own.
pub(crate) fn render(
    request: &LaunchRequest,
    env: &[(String, String)],
    isolated: Isolation<'_>,
) -> io::Result<Rendered> {
    let invalid = |why: String| io::Error::new(io::ErrorKind::InvalidData, why);
    let inputs = request.inputs.clone().unwrap_or_default();
    if !inputs.error.is_empty() {
        return Err(invalid(format!("cannot read what the templates need: {}", inputs.error)));
    }
    let job = Job {
        templates: request.options.templates.clone(),
        keys: inputs.keys,
        secrets: inputs.secrets,
        is_check: false,
        is_trial: false,
        env: env.iter().cloned().map(|(name, value)| EnvVar { name, value }).collect(),
        namespace: namespace::of(&request.launch.name).into(),
        // `update.before` shares its templates with instances, and lacks their volumes. Only instances have a health check.
        is_strict: request.launch.health.is_some() || !request.launch.name.ends_with("/before"),
    };
    let mut texts = Vec::<String>::new();
    if !job.templates.is_empty() {
        let job = job.encode_to_vec();
        let answer = isolated(&job)
            .or_else(|error| if error.kind() == io::ErrorKind::Unsupported { run_job(&job) } else { Err(error) })?;
        texts = serde_json::from_slice::<Result<_, String>>(&answer)?.map_err(invalid)?;
    }
    let (mut rendered, mut signalled, mut fixed) = (Rendered::default(), Xxh3::new(), Xxh3::new());
    for (template, text) in job.templates.iter().zip(texts) {
        let binary = binary_file(template, &job.secrets);
        rendered.binary.extend(binary.map(|bytes| (template.name.clone(), bytes.to_vec())));
        let hash = xxh3_64(binary.unwrap_or(text.as_bytes())).to_be_bytes();
        match template.on_change() {
            OnChange::Restart => fixed.update(&hash),
            OnChange::Signal => signalled.update(&hash),
            OnChange::Nothing => {}
        }
        let files =
            if template.on_change() == OnChange::Restart { &mut rendered.fixed } else { &mut rendered.replaceable };
        files.push((template.name.clone(), text));
    }
    if let Some(proxy) = &request.options.proxy {
        let table = cairn_model::proto::v1::RoutingTable::decode(inputs.routes)?;
        rendered
            .replaceable
            .push((traefik::FILE.into(), traefik::configuration(&table, &inputs.certificates, proxy, env)));
    }
    rendered.signalled_hash = signalled.digest();
    rendered.fixed_hash = fixed.digest();
    Ok(rendered)
}

/// The value of a binary secret, if the template consists of that alone. The engine handles only text.
fn binary_file<'a>(template: &Template, secrets: &'a [SecretValue]) -> Option<&'a [u8]> {
    let code: String = template.text.split_whitespace().collect();
    let name = code.strip_prefix("{{secret(")?.strip_suffix(")}}")?.trim_matches(['"', '\'']);
    let value = &secrets.iter().find(|secret| secret.name == name)?.value;
    str::from_utf8(value).ok().is_none_or(|text| text.contains('\0')).then_some(value)
}

/// Has another process parse templates, and returns the first error. Without such a process, their worker finds it.
pub fn find_error(launcher: &dyn Launcher, templates: Vec<Template>) -> Option<String> {
    match launcher.render_isolated(&Job { templates, is_check: true, ..Job::default() }.encode_to_vec()) {
        Ok(answer) => serde_json::from_slice::<Result<Vec<String>, String>>(&answer).ok()?.err(),
        Err(error) => (error.kind() == io::ErrorKind::InvalidData).then(|| error.to_string()),
    }
}

fn engine() -> Environment<'static> {
    let mut engine = Environment::new();
    engine.set_fuel(Some(FUEL));
    // The name of the file must not change what a value becomes.
    engine.set_auto_escape_callback(|_| AutoEscape::None);
    engine.set_syntax(SyntaxConfig::builder().keep_trailing_newline(true).build().expect("the default delimiters"));
    engine
}

/// Checks the syntax of a template.
pub fn check_syntax(name: &str, text: &str) -> Result<(), String> {
    engine().template_from_named_str(name, text).map(drop).map_err(|error| error.to_string())
}

fn render_one(
    template: &Template,
    keys: &Keys,
    secrets: &[SecretValue],
    (within, env): (&str, &[(String, String)]),
    is_strict: bool,
) -> Result<String, String> {
    let mut engine = engine();
    engine.set_undefined_behavior(if is_strict { UndefinedBehavior::SemiStrict } else { UndefinedBehavior::Lenient });
    let failed = |why: String| Error::new(ErrorKind::InvalidOperation, why);
    let unlisted = move |call: String| failed(format!("{call}: write the name as a quoted text, not as an expression"));
    let (values, listed) = (keys.clone(), [&template.keys[..], &template.optional_keys].concat());
    // An optional argument would take the default `none` for a missing one.
    engine.add_function("key", move |name: String, default: Rest<Value>| match values.get(&name) {
        _ if !listed.contains(&name) => Err(unlisted(format!("key({name:?})"))),
        Some(value) => Ok(Value::from(value.as_str())),
        None => default.first().cloned().ok_or_else(|| failed(format!("the key {name} does not exist"))),
    });
    let secrets = secrets.to_vec();
    let listed = [&template.secrets[..], &template.optional_secrets].concat();
    engine.add_function("secret", move |name: String, default: Rest<Value>| {
        if !listed.contains(&name) {
            return Err(unlisted(format!("secret({name:?})")));
        }
        let Some(secret) = secrets.iter().find(|secret| secret.name == name) else {
            return default.first().cloned().ok_or_else(|| failed(format!("the secret {name} does not exist")));
        };
        let binary = |_| failed(format!("the secret {name} is binary, so it must be the whole template"));
        str::from_utf8(&secret.value).map(Value::from).map_err(binary)
    });
    let (values, listed, within) = (keys.clone(), template.services.clone(), within.to_owned());
    engine.add_function("service", move |name: String| match listed.contains(&name) {
        true => Ok(instances(&values, &namespace::qualify(&within, &name))),
        false => Err(unlisted(format!("service({name:?})"))),
    });
    let env = Value::from_pairs(env.iter().map(|(name, value)| (name.as_str(), value.as_str())));
    let mut output = Bounded(Vec::new());
    let compiled = engine.template_from_named_str(&template.name, &template.text);
    match compiled.and_then(|compiled| compiled.render_captured_to(context! { env }, &mut output).map(drop)) {
        Ok(()) => Ok(String::from_utf8_lossy(&output.0).into_owned()),
        Err(error) if error.kind() == ErrorKind::WriteFailure => {
            Err(format!("template {}: the result has more than {RENDERED_BYTES_MAX} bytes", template.name))
        }
        Err(error) if error.kind() == ErrorKind::UndefinedError => {
            // The engine does not say which value it is.
            let line = error.line().and_then(|number| template.text.lines().nth(number - 1));
            Err(format!("template: {error}: {}", task::cut(tags(line.unwrap_or_default()), TROUBLE_BYTES_MAX)))
        }
        Err(error) => Err(format!("template: {error}")),
    }
}

/// A line of a template from its first tag on.
fn tags(line: &str) -> &str {
    line[["{{", "{%"].iter().filter_map(|start| line.find(start)).min().unwrap_or(0)..].trim()
}

/// The published instances of a service, in the order of their places.
fn instances(keys: &Keys, service: &str) -> Value {
    #[derive(serde::Deserialize)]
    struct Published {
        host: String,
        port: u16,
        worker: u64,
        #[serde(default)]
        ports: BTreeMap<String, u16>,
    }
    let prefix = publish::prefix(service);
    let parse = |(key, value): (&String, &String)| {
        Some((key.strip_prefix(&prefix)?.parse::<u32>().ok()?, serde_json::from_str::<Published>(value).ok()?))
    };
    let published: BTreeMap<_, _> = keys.iter().filter_map(parse).collect();
    let describe = |(index, Published { host, port, worker, ports })| {
        let address = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        context! { index, host, port, address, worker, ports => Value::from_pairs(ports) }
    };
    Value::from(published.into_iter().map(describe).collect::<Vec<Value>>())
}

struct Bounded(Vec<u8>);

impl io::Write for Bounded {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.len() + bytes.len() > RENDERED_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.0.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Keeps the files of one running attempt up to date.
#[derive(Default)]
pub(crate) struct Follower {
    /// A hash of the inputs that were last dealt with.
    inputs: Option<u64>,
    /// `None` until the templates were rendered in this life of the node.
    pub(crate) status: Option<TemplateStatus>,
}

impl Follower {
    /// Renders the templates again if their inputs have changed. The old files stay if that fails.
    pub(crate) fn refresh(&mut self, launcher: &dyn Launcher, request: &LaunchRequest) {
        let inputs = request.inputs.as_ref().map(cairn_model::rules::template::hash_of);
        if inputs.is_none() || inputs == self.inputs {
            return;
        }
        let token = request.launch.token;
        let refreshed = launcher.first_rendering(token).and_then(|first| {
            match render(request, &first.env, &|job| launcher.render_isolated(job)) {
                Ok(files) => launcher.replace_files(token, &files).map(|()| Ok(files.fixed_hash != first.fixed_hash)),
                Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(Err(error.to_string())),
                Err(error) => Err(error),
            }
        });
        // An I/O error is retried in the next round.
        self.inputs = inputs.filter(|_| refreshed.is_ok());
        self.status = Some(match refreshed.unwrap_or_else(|error| Err(format!("cannot write the files: {error}"))) {
            Ok(is_outdated) => TemplateStatus { is_outdated, error: String::new() },
            Err(why) => TemplateStatus { is_outdated: false, error: task::cut(&why, TROUBLE_BYTES_MAX).into() },
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rendered(text: &str) -> Result<String, String> {
        let template = Template {
            name: "page.html".into(),
            text: text.into(),
            keys: vec!["/a".into(), "/gone".into()],
            optional_keys: vec!["/b".into()],
            services: vec!["web".into()],
            secrets: vec!["text".into(), "binary".into(), "gone".into()],
            ..Template::default()
        };
        let keys = [
            ("/a", "<{{ 1 }}>"),
            ("/services/web/10", r#"{"host":"::1","port":81,"worker":2}"#),
            ("/services/web/2", r#"{"host":"h","port":80,"worker":1,"ports":{"admin":90}}"#),
        ];
        let keys = Arc::new(keys.into_iter().map(|(key, value)| (key.into(), value.into())).collect());
        let secrets = [("text", &b"{{ 2 }}"[..]), ("binary", b"\xff")];
        let secrets = secrets.map(|(name, value)| SecretValue { name: name.into(), value: value.into() });
        render_one(&template, &keys, &secrets, (namespace::DEFAULT, &[("PORT_HTTP".into(), "8".into())]), true)
    }

    #[test]
    fn keys_services_and_variables_arrive_as_text() {
        assert_eq!(rendered("{{ key('/a') }} {{ key('/b', 5) }} {{ env.PORT_HTTP }}\n").unwrap(), "<{{ 1 }}> 5 8\n");
        assert_eq!(rendered("{{ secret('text') }} {{ secret('gone', 3) }}").unwrap(), "{{ 2 }} 3");
        let listed = rendered("{% for it in service('web') %}{{ it.index }}={{ it.address }} {% endfor %}");
        assert_eq!(listed.unwrap(), "2=h:80 10=[::1]:81 ");
        assert_eq!(rendered("{% if key('/b', none) is none %}unset{% endif %}").unwrap(), "unset");
        assert_eq!(rendered("{{ service('web')[0].ports.admin }}").unwrap(), "90");
        let attributes = cairn_model::rules::template::INSTANCE_ATTRIBUTES.join(" ");
        assert_eq!(rendered("{{ service('web')[0] | sort | join(' ') }}").unwrap(), attributes);
    }

    #[test]
    fn mistakes_and_excess_are_errors() {
        for (text, why) in [
            ("{{ key('/gone') }}", "the key /gone does not exist"),
            ("{{ secret('gone') }}", "the secret gone does not exist"),
            ("a = {{ secret('binary') }}", "must be the whole template"),
            ("{{ key('/' ~ 'c') }}", "quoted text"),
            ("\nlisten {{ env.PORT_HTTPS }}\n", "page.html:2): {{ env.PORT_HTTPS }}"),
            ("{% for a in range(9999) %}{% for b in range(9999) %}{% endfor %}{% endfor %}", "fuel"),
            ("{% for a in range(2000) %}{{ 'x' * 1000 }}{% endfor %}", "more than 1048576 bytes"),
        ] {
            let error = rendered(text).unwrap_err();
            assert!(error.contains(why), "{text}: {error}");
        }
    }
}
