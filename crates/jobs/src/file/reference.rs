//! Writes the manual's page on the job file from its schema.

use std::collections::BTreeSet;
use std::io::Write as _;

use schemars::JsonSchema as _;
use serde_json::Value;

use super::job::{JobKeys, StepKeys, StepTaskKeys};
use super::service::ServiceKeys;
use super::task::SpecFile;

const HEAD: &str = r#"# The job file

<!-- Generated from crates/jobs/src/file: UPDATE_GOLDENFILES=1 cargo test -p cairn-jobs -->

A [job](jobs.md) is a file in TOML, or in JSON without nulls. Paths are relative to it. An *amount* is a number, or a text such as
`"30s"`, `"64Mi"` or `"500m"`. A key without a default is off. `cairn generate schema` prints this page as a JSON Schema, for editors.
"#;

/// A port's table has its name as a key, so the schema cannot describe the other keys.
const PORT_KEYS: &str = r#"
## The keys of a port

```toml
ports = ["metrics", { http = 8080, container = 80 }, { dns = 53, protocol = "udp" }]
```

| key | type | meaning |
|---|---|---|
| `NAME` | integer | The port's name, and its number on the worker. With `container` or `guest`, 0 means a free one. |
| `guest` | integer | For a VM: the guest's port to forward it to. |
| `container` | integer | For a container with a [network](container-networks.md#published-ports): its own port. Default: the same number. |
| `protocol` | string | For such a container: "tcp" or "udp". Default: "tcp". |
| `address` | string | For such a container: the worker's IPv4 address to listen on. Default: all. |
| `everywhere` | boolean | For such a container: workers without an instance forward the port to one that has. |
| `ipv6` | boolean | For such a container: the TCP port is open on the worker's IPv6 addresses, too. |
"#;

struct Page {
    definitions: Value,
    text: String,
}

impl Page {
    /// The forms that a value may take. `seen` ends the recursion of a type that contains itself.
    fn forms(&self, schema: &Value, seen: &mut BTreeSet<String>) -> Vec<Value> {
        match (schema["$ref"].as_str().and_then(|path| path.strip_prefix("#/$defs/")), schema["anyOf"].as_array()) {
            (Some("Amount"), _) => vec![serde_json::json!({ "type": "amount" })],
            (Some(name), _) if !seen.insert(name.into()) => Vec::new(),
            (Some(name), _) => self.forms(&self.definitions[name], seen),
            (None, Some(choices)) => choices.iter().flat_map(|choice| self.forms(choice, seen)).collect(),
            (None, None) => vec![schema.clone()],
        }
    }

    fn add_key(&mut self, key: &str, schema: &Value) {
        let forms = self.forms(schema, &mut BTreeSet::new());
        let types = Vec::from_iter(forms.iter().map(|form| match form["type"].as_str() {
            Some("object") => "table",
            other => other.unwrap_or("any"),
        }));
        let meaning = schema["description"].as_str().unwrap_or_else(|| panic!("{key} has no comment"));
        self.text += &format!("| `{key}` | {} | {} |\n", types.join(", "), meaning.replace('\n', " "));
        // Steps have sections of their own, and users do not write what is pinned.
        self.add_inner_keys(key, schema, &mut ["Step", "PinnedImage"].map(String::from).into());
    }

    fn add_inner_keys(&mut self, key: &str, schema: &Value, seen: &mut BTreeSet<String>) {
        for form in self.forms(schema, seen) {
            for (name, inner) in form["properties"].as_object().into_iter().flatten() {
                self.add_key(&format!("{key}.{name}"), inner);
            }
            for (keyword, suffix) in [("items", "[]"), ("additionalProperties", ".NAME")] {
                if let Some(inner) = form.get(keyword) {
                    self.add_inner_keys(&format!("{key}{suffix}"), inner, seen);
                }
            }
        }
    }
}

#[test]
fn the_manual_has_every_key() {
    let schema = super::schema();
    let mut left = schema["properties"].as_object().unwrap().clone();
    let mut page = Page { definitions: schema["$defs"].clone(), text: HEAD.into() };
    let generator = &mut super::generator("/$defs");
    let sections = [
        (
            "Jobs",
            "A job needs a `name`, and something to run: a `command`, an `image`, `wasm`, a `vm`, a `workflow`, or steps.",
            JobKeys::json_schema(generator),
        ),
        (
            "Services",
            "These need `run = \"always\"`; see [services](services.md).",
            ServiceKeys::json_schema(generator),
        ),
        (
            "Steps",
            "These and all later keys go into each `[step.NAME]`, or at the top of a job without steps.",
            StepKeys::json_schema(generator),
        ),
        (
            "Tasks",
            "These and `name` are also the keys of a [task's file](tasks.md#run-a-command). See [programs](programs.md) and [scheduling](scheduling.md).",
            SpecFile::json_schema(generator),
        ),
        (
            "Ports, health, files and VMs",
            "Only [services](services.md) and [VMs](vms.md) have ports and health checks.",
            StepTaskKeys::json_schema(generator),
        ),
    ];
    for (title, introduction, group) in sections {
        page.text += &format!("\n## {title}\n\n{introduction}\n\n| key | type | meaning |\n|---|---|---|\n");
        for key in group.as_value()["properties"].as_object().unwrap().keys() {
            left.remove(key).iter().for_each(|schema| page.add_key(key, schema));
        }
    }
    page.text += PORT_KEYS;
    assert!(left.is_empty(), "in no section: {left:?}");
    let mut mint = goldenfile::Mint::new("../../docs/reference");
    mint.new_goldenfile("job-file.md").unwrap().write_all(page.text.as_bytes()).unwrap();
}
