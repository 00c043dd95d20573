//! Renders a template with placeholders, to find mistyped names before its job is deployed.
//!
//! A placeholder is not the real value, so an error alone proves nothing: `key("a") | split(":")` has no second part
//! here. Only the names that were looked up in vain are reported, and the errors that no value could cause.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use cairn_model::proto::v1::Template;
use cairn_model::rules::template::INSTANCE_ATTRIBUTES;
use minijinja::value::{Enumerator, Object, Rest};
use minijinja::{ErrorKind, UndefinedBehavior, Value};
use prost::Message as _;

use super::{Bounded, Isolation, Job, engine};

/// It passes for a text and for a number.
const PLACEHOLDER: &str = "1";
const WARNINGS_MAX: usize = 10;

/// Has another process try templates. A trial that cannot be made gives no warning.
pub fn warnings(templates: Vec<Template>, isolated: Isolation<'_>) -> Vec<String> {
    let job = Job { templates, is_check: true, is_trial: true, ..Job::default() };
    let answer = isolated(&job.encode_to_vec()).unwrap_or_default();
    let texts = serde_json::from_slice::<Result<Vec<String>, String>>(&answer).ok().and_then(Result::ok);
    texts.iter().flatten().flat_map(|text| text.lines()).map(String::from).collect()
}

/// A map that notes the names that it does not have.
#[derive(Debug)]
struct Recorder {
    find: fn(&str) -> Option<Value>,
    names: &'static [&'static str],
    missed: Arc<Mutex<BTreeSet<String>>>,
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

/// A map that has every name, as the variables and ports of an attempt may.
fn anything() -> Value {
    Value::from_object(Recorder { find: |_| Some(PLACEHOLDER.into()), names: &["http"], missed: Arc::default() })
}

fn attribute(name: &str) -> Option<Value> {
    match name {
        "address" => Some("host:1".into()),
        "host" => Some("host".into()),
        "ports" => Some(anything()),
        _ => INSTANCE_ATTRIBUTES.contains(&name).then(|| 1.into()),
    }
}

/// The warnings about a template, one in each line.
pub(super) fn run(template: &Template) -> String {
    let (variables, attributes) = <(Arc<Mutex<BTreeSet<String>>>, Arc<Mutex<BTreeSet<String>>>)>::default();
    let mut engine = engine();
    engine.set_undefined_behavior(UndefinedBehavior::SemiStrict);
    for function in ["key", "secret"] {
        engine.add_function(function, |_: String, _: Rest<Value>| PLACEHOLDER);
    }
    let instance =
        Value::from_object(Recorder { find: attribute, names: &INSTANCE_ATTRIBUTES, missed: attributes.clone() });
    engine.add_function("service", move |_: String| Value::from(vec![instance.clone(); 3]));
    let context = Recorder { find: |name| (name == "env").then(anything), names: &["env"], missed: variables.clone() };
    let compiled = engine.template_from_named_str(&template.name, &template.text);
    let rendered =
        compiled.and_then(|it| it.render_captured_to(Value::from_object(context), Bounded(Vec::new())).map(drop));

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
    use super::*;

    fn tried(text: &str) -> Vec<String> {
        let template = Template { name: "t".into(), text: text.into(), ..Template::default() };
        warnings(vec![template], &super::super::run_job)
    }

    #[test]
    fn mistyped_names_are_found_wherever_a_value_has_gone() {
        for (text, name) in [
            ("{{ service('db')[0].adress }}", ".adress"),
            ("{% set all = service('db') %}{% for it in all | reverse %}{{ it.hots }}{% endfor %}", ".hots"),
            ("{% macro m(x) %}{{ x.prot }}{% endmacro %}{{ m(service('db') | first) }}", ".prot"),
            ("{{ service('db') | selectattr('healthy') | list }}", ".healthy"),
            ("{{ key('/a') }} {{ evn.PORT }}", "uses evn,"),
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
            "{% for it in service('db') %}{{ it.ports.admin }} {{ it.index + 1 }} {{ env.ANY }}{% endfor %}",
            "{{ (key('/a') | split(':'))[1] }}",
            "{% if key('/a') == 'x' %}{% set port = 1 %}{% endif %}{{ port }}",
            "{{ optional | default(2) }} {{ secret('s', none) | int }}",
            "{% for it in range(2) %}{{ it.anything | default(1) }}{% endfor %}",
        ] {
            assert_eq!(tried(text), [""; 0], "{text}");
        }
    }
}
