//! From format 9 on the state stores codes, and its callers still get text.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::rc::Rc;

use cairn_harness::{Area, Cluster, Mix, Panics, Setup, World};
use cairn_model::io::Rng;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::{self, control_job, rejection, reply};
use cairn_state::auth::ROOT;
use cairn_state::format::NEWEST;
use cairn_state::table::{self, ALL, Table};
use cairn_state::{command, event};

fn stored<M: prost::Message + Default>(cluster: &Cluster, table: Table) -> Vec<M> {
    let mut all = Vec::new();
    let collect = |row| {
        all.push(row);
        Ok(ControlFlow::Continue(()))
    };
    table::each(&cluster.view().1, table, ALL, collect).unwrap();
    all
}

#[test]
fn events_are_stored_as_codes_and_every_listing_words_them() {
    let mut codes = BTreeSet::new();
    for seed in 0..30 {
        let mut rng = Rng::from_seed([seed; 32]).stream("steps");
        let mut world = World::new(Setup::empty(NEWEST, seed.into()), Rc::new(Panics));
        (0..400).for_each(|_| world.step(&Mix::forged(&[Area::Work]).step(&mut rng)));
        let cluster = world.cluster;

        let events: Vec<v1::Event> = stored(&cluster, Table::Events);
        assert_eq!(events.iter().find(|event| !event.text.is_empty()), None);
        let Some(v1::Event { job, kind, .. }) = events.last().cloned() else { continue };
        let all = v1::ListEvents::default;
        for asked in [all(), v1::ListEvents { job, ..all() }, v1::ListEvents { kind, ..all() }] {
            for shown in event::list(&cluster.view().1, &asked).unwrap().events {
                let code = shown.detail.unwrap().code;
                assert!(!shown.text.is_empty() && !shown.text.starts_with(&code), "{code}: {:?}", shown.text);
                codes.insert(code);
            }
        }
    }
    assert!(codes.len() >= 20, "only {codes:?}");
}

#[test]
fn a_refusal_is_cached_as_a_code_and_worded_for_each_retry() {
    let mut cluster = Cluster::new(NEWEST);
    cluster.execute(Kind::OpenSession(v1::OpenSession { id: 1 }));
    let restart = Kind::ControlJob(v1::ControlJob { name: "web".into(), verb: control_job::Verb::Restart.into() });
    let plain = command::plain(ROOT, restart);
    let in_session =
        v1::Command { session: Some(v1::SessionHeader { session: 1, seq: 1, acknowledged: 0 }), ..plain.clone() };
    let refusal = |text: &str| {
        let detail = Some(v1::Detail { code: "job_not_found".into(), fields: r#"{"job":"web"}"#.into() });
        reply::Kind::Rejection(v1::Rejection { kind: Some(rejection::Kind::NotFound(text.into())), detail })
    };

    for command in [&plain, &in_session, &in_session] {
        assert_eq!(cluster.execute_command(command), refusal("job web"));
    }
    let cached: Vec<v1::Reply> = stored(&cluster, Table::Replies);
    assert_eq!(cached, [v1::Reply { kind: Some(refusal(r#"job_not_found {"job":"web"}"#)) }]);
}
