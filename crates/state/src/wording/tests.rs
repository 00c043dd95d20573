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
        r#"{"instance":"web/0","worker":{"id":5,"name":"w2"},"exit":{"reason":"REASON_EXITED","status":3,"#,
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
    for (code, fields) in [("moon_landed", r#"{"year":1969}"#), ("run_started", r#"{"run":"x"}"#), ("run_started", "[")]
    {
        let detail = Some(Detail { code: code.into(), fields: fields.into() });
        assert_eq!(shown_event(Event { detail, ..Event::default() }).text, format!("{code} {fields}"));
    }
}
