//! Renders a template with placeholders, to find mistyped names before its job is deployed.
//!
//! A placeholder is not the real value, so an error alone proves nothing: `key("a") | split(":")` has no second part
//! here. Only the names that were looked up in vain are reported, and the errors that no value could cause.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use cairn_model::io::variable;
use cairn_model::proto::v1::{EnvVar, JobStep, Template};
use cairn_model::rules::package::ARTIFACT_DIR;
use cairn_model::rules::template::{INSTANCE_ATTRIBUTES, TEMPLATE_DIR};
use cairn_model::rules::volume::sharing;
use cairn_model::spans;
use minijinja::value::{Enumerator, Object, Rest};
use minijinja::{ErrorKind, UndefinedBehavior, Value};
use prost::Message as _;

use super::{Bounded, Isolation, Job, engine};

/// It passes for a text and for a number.
const PLACEHOLDER: &str = "1";
const WARNINGS_MAX: usize = 10;

/// Has another process try a step's templates. A trial that cannot be made gives no warning.
pub fn warnings(step: &JobStep, isolated: Isolation<'_>) -> Vec<String> {
    let Some(options) = step.options.as_ref().filter(|options| !options.templates.is_empty()) else {
        return Vec::new();
    };
    let mut names = Vec::from([TEMPLATE_DIR, ARTIFACT_DIR, spans::VARIABLE].map(String::from));
    names.extend(step.task.iter().flat_map(|task| &task.env).map(|it| it.name.clone()));
    names.extend(options.ports.iter().map(|port| variable("PORT", &port.name)));
    names.extend(sharing::names(options).map(|name| variable("VOLUME", name)));
    let env = names.into_iter().map(|name| EnvVar { name, value: String::new() }).collect();
    let job = Job { templates: options.templates.clone(), env, is_check: true, is_trial: true, ..Job::default() };
    let answer = isolated(&job.encode_to_vec()).unwrap_or_default();
    let texts = serde_json::from_slice::<Result<Vec<String>, String>>(&answer).ok().and_then(Result::ok);
    texts.iter().flatten().flat_map(|text| text.lines()).map(String::from).collect()
}

type Missed = Arc<Mutex<BTreeSet<String>>>;
type Find = Box<dyn Fn(&str) -> Option<Value> + Send + Sync>;

/// A map that notes the names that it does not have.
struct Recorder {
    find: Find,
    names: &'static [&'static str],
    missed: Missed,
}

fn recorder(names: &'static [&'static str], missed: &Missed, find: Find) -> Value {
    Value::from_object(Recorder { find, names, missed: missed.clone() })
}

impl std::fmt::Debug for Recorder {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.names.fmt(formatter)
    }
}

impl Object for Recorder {
    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        let name = key.as_str()?;
        let found = (self.find)(name);
        if found.is_none() {
            self.missed.lock().expect("no code panics while it holds the names").insert(name.into());
        }
        found
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        Enumerator::Str(self.names)
    }
}

fn attribute(name: &str) -> Option<Value> {
    match name {
        "address" => Some("host:1".into()),
        "host" => Some("host".into()),
        // Another service's ports may have any names.
        "ports" => Some(recorder(&["http"], &Missed::default(), Box::new(|_| Some(PLACEHOLDER.into())))),
        _ => INSTANCE_ATTRIBUTES.contains(&name).then(|| 1.into()),
    }
}

/// The warnings about a template, one in each line.
pub(super) fn run(template: &Template, env: &[(String, String)]) -> String {
    let [variables, attributes, env_names] = <[Missed; 3]>::default();
    let mut engine = engine();
    engine.set_undefined_behavior(UndefinedBehavior::SemiStrict);
    for function in ["key", "secret"] {
        engine.add_function(function, |_: String, _: Rest<Value>| PLACEHOLDER);
    }
    let instance = recorder(&INSTANCE_ATTRIBUTES, &attributes, Box::new(attribute));
    engine.add_function("service", move |_: String| Value::from(vec![instance.clone(); 3]));
    let own = BTreeSet::from_iter(env.iter().map(|(name, _)| name.clone()));
    // Cairn's own variables depend on the worker and on the kind of task.
    let find = move |name: &str| (own.contains(name) || name.starts_with("CAIRN_")).then(|| PLACEHOLDER.into());
    let env = recorder(&["CAIRN_TASK_ID"], &env_names, Box::new(find));
    let context = recorder(&["env"], &variables, Box::new(move |name| (name == "env").then(|| env.clone())));
    let compiled = engine.template_from_named_str(&template.name, &template.text);
    let rendered = compiled.and_then(|it| it.render_captured_to(context, Bounded(Vec::new())).map(drop));

    let name = &template.name;
    let missed = |names: &Mutex<BTreeSet<String>>| std::mem::take(&mut *names.lock().expect("the trial has ended"));
    let known = INSTANCE_ATTRIBUTES.join(", ");
    let of_instance = |unknown| format!("the template {name} uses .{unknown} of an instance, which has only {known}");
    let mut warnings = Vec::from_iter(missed(&attributes).into_iter().map(of_instance));
    match rendered {
        Err(error) if error.kind() == ErrorKind::UndefinedError => {
            // A variable that is only set in a branch may be undefined for the placeholders alone.
            let line = error.line().and_then(|number| template.text.lines().nth(number - 1)).unwrap_or_default();
            let is_mistyped = |unknown: &String| {
                line.contains(unknown)
                    && engine.globals().all(|(global, _)| global != unknown)
                    && !template.text.contains(&format!("set {unknown}"))
            };
            warnings.extend(missed(&variables).into_iter().filter(is_mistyped).map(|unknown| {
                format!(
                    "the template {name} uses {unknown}, which is not defined; there are env, key, secret and service"
                )
            }));
            for unknown in missed(&env_names).into_iter().filter(|unknown| line.contains(unknown)) {
                warnings.push(format!(
                    "the template {name} uses env.{unknown}, which the job does not set, or which holds a key or a secret"
                ));
            }
        }
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::UnknownFilter | ErrorKind::UnknownFunction | ErrorKind::UnknownTest
            ) =>
        {
            warnings.push(format!("the template {name} would fail: {error}"));
        }
        Ok(()) | Err(_) => {}
    }
    warnings.truncate(WARNINGS_MAX);
    Vec::from_iter(warnings.iter().map(|line| line.replace(char::is_control, " "))).join("\n")
}

#[cfg(test)]
mod tests {
    use cairn_model::proto::v1::{Port, TaskOptions, TaskSpec};

    use super::*;

    fn tried(text: &str) -> Vec<String> {
        let template = Template { name: "t".into(), text: text.into(), ..Template::default() };
        let ports = vec![Port { name: "http".into(), ..Port::default() }];
        let options = TaskOptions { templates: vec![template], ports, ..TaskOptions::default() };
        let task = TaskSpec { env: vec![EnvVar { name: "OWN".into(), value: "1".into() }], ..TaskSpec::default() };
        warnings(&JobStep { task: Some(task), options: Some(options), ..JobStep::default() }, &super::super::run_job)
    }

    #[test]
    fn mistyped_names_are_found_wherever_a_value_has_gone() {
        for (text, name) in [
            ("{{ service('db')[0].adress }}", ".adress"),
            ("{% set all = service('db') %}{% for it in all | reverse %}{{ it.hots }}{% endfor %}", ".hots"),
            ("{% macro m(x) %}{{ x.prot }}{% endmacro %}{{ m(service('db') | first) }}", ".prot"),
            ("{{ service('db') | selectattr('healthy') | list }}", ".healthy"),
            ("{{ key('/a') }} {{ evn.PORT }}", "uses evn,"),
            ("listen {{ env.PORT_HTPP }}", "uses env.PORT_HTPP,"),
            ("{{ key('/a') | uper }}", "uper"),
            ("{{ servic('db') }}", "servic"),
        ] {
            let warnings = tried(text);
            assert!(warnings.len() == 1 && warnings[0].contains(name), "{text}: {warnings:?}");
        }
    }

    #[test]
    fn what_only_placeholders_break_is_not_reported() {
        for text in [
            "{% for it in service('db') %}{{ it.ports.admin }} {{ it.index + 1 }} {% endfor %}",
            "{{ env.OWN }} {{ env.PORT_HTTP }} {{ env.CAIRN_INDEX }} {{ env.TEMPLATE_DIR }}",
            "{{ env.OPTIONAL | default(2) }} {% if env.DEBUG %}{{ env.DEBUG }}{% endif %}",
            "{{ (key('/a') | split(':'))[1] }}",
            "{% if key('/a') == 'x' %}{% set port = 1 %}{% endif %}{{ port }}",
            "{{ optional | default(2) }} {{ secret('s', none) | int }}",
            "{% for it in range(2) %}{{ it.anything | default(1) }}{% endfor %}",
        ] {
            assert_eq!(tried(text), [""; 0], "{text}");
        }
    }
}
