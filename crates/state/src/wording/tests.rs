use std::collections::BTreeSet;
use std::io::Write as _;

use cairn_model::proto::v1::{Detail, Event, Exit, exit};
use cairn_model::rules::format::CODES;

use super::*;

#[test]
fn an_event_is_stored_without_words_and_shown_with_them() {
    let message = "a \"quote\", {braces}, a \\ and\na line".into();
    let exit = Exit { reason: exit::Reason::Exited.into(), code: Some(3), message, ..Exit::default() };
    let worker = WorkerTitle { id: 5, name: Some("w2".into()) };
    let detail = EventDetail::InstanceEnded { instance: "web/0", worker, exit: ExitFacts::of(&exit) };

    let stored = detail.stored(CODES, Event::default()).unwrap();
    let fields = concat!(
        r#"{"instance":"web/0","worker":{"id":5,"name":"w2"},"exit":{"reason":"exited","status":3,"#,
        r#""signal":null,"message":"a \"quote\", {braces}, a \\ and\na line"}}"#
    );
    let detail = Some(Detail { code: "instance_ended".into(), fields: fields.into() });
    assert_eq!(stored, Event { kind: "ended".into(), detail, ..Event::default() });
    assert_eq!(shown_event(stored).text, format!("web/0 on worker 5 (w2): exit status 3: {}", exit.message));
}

#[test]
fn an_event_of_an_earlier_format_keeps_its_sentence() {
    let stored = EventDetail::VersionActivated { version: 3 }.stored(7, Event::default()).unwrap();
    assert_eq!((&*stored.text, &stored.detail), ("version 3 is in force", &None));
    assert_eq!(shown_event(stored.clone()), stored);
}

#[test]
fn an_unreadable_code_is_shown_as_it_is_stored() {
    for (code, fields) in
        [("moon_landed", r#"{"year":1969}"#), ("job_run_started", r#"{"run":"x"}"#), ("job_run_started", "[")]
    {
        let detail = Some(Detail { code: code.into(), fields: fields.into() });
        assert_eq!(shown_event(Event { detail, ..Event::default() }).text, format!("{code} {fields}"));
    }
}

#[test]
fn no_code_has_two_meanings() {
    let mut seen = BTreeSet::new();
    for [code, ..] in EventDetail::ENTRIES.iter().chain(RefusalDetail::ENTRIES) {
        assert!(seen.insert(code), "{code} is declared twice");
    }
}

const PAGE_HEAD: &str = r#"# Event codes

<!-- Generated from crates/state/src/wording: UPDATE_GOLDENFILES=1 cargo test -p cairn-state --lib -->

Each [event](monitoring.md#events) has a `code` and `fields`, in `cairn events -o json` and in `GET /v1/events`. This lists the
versions of `web` that have become healthy:

```
$ cairn events --job web -o json | jq -c '.[] | select(.code == "version_healthy") | .fields'
{"version":1}
```

Codes and fields keep their meaning, and later versions add others. Both may be `null` in an event from before an
[upgrade](../../CHANGELOG.md). Most fields are numbers or names. These are not:

| field | example | notes |
|---|---|---|
| `worker` | `{"id":5,"name":"w2"}` | The name may be `null`. The `task` and `by` of a preemption have this form too. |
| `exit` | `{"reason":"exited","status":7,"signal":null,"message":""}` | Other reasons include `stopped`, `not_started`, `timed_out` and `lost`. |
| `order` | `{"instance":"db/0","verb":"move","snapshot":null,"to_worker":4}` | A VM's order has no instance. |
| `ports` | `[{"name":"http","number":8080}]` | |
| `reason` | a sentence | It is for people, and may change with any version, as an exit's `message` may. |

## Codes

| code | kind | fields | notes |
|---|---|---|---|
"#;

#[test]
fn the_manual_lists_every_code_of_an_event() {
    let mut mint = goldenfile::Mint::new("../../docs/reference");
    let mut page = mint.new_goldenfile("events.md").unwrap();
    page.write_all(PAGE_HEAD.as_bytes()).unwrap();
    for [code, kind, fields, note] in EventDetail::ENTRIES {
        writeln!(page, "| `{code}` | {} | {fields} |{note} |", kind.trim_matches('"')).unwrap();
    }
}
