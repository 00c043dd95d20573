//! What the leader records of problems, and what waits for the webhook.

#![allow(clippy::unwrap_used)]

use cairn_control::problems::Findings;
use cairn_control::problems::history::Recorder;
use cairn_harness::Cluster;
use cairn_model::problems::{Impact, Kind, Problem, Subject};
use cairn_model::proto::v1::command::Kind as Command;
use cairn_model::proto::v1::{NoteDelivery, SetWebhook};
use cairn_model::time::ClusterTime;
use cairn_state::format::NEWEST;
use cairn_state::problem;

fn finding(job: impl ToString, impact: Impact) -> Problem {
    Problem::new(Kind::ServiceDegraded, Subject::Job, job, "").with_impact(impact, "")
}

/// Has the leader see these problems once, and returns the changes that are then new.
fn survey(cluster: &mut Cluster, recorder: &mut Recorder, problems: &[Problem]) -> Vec<String> {
    let known = problem::log(&cluster.view().1).unwrap().last_number;
    if let Some(note) = recorder.changes(&cluster.view().1, problems).unwrap() {
        // A proposal that has timed out may be applied twice.
        cluster.execute(Command::NoteProblems(note.clone()));
        cluster.execute(Command::NoteProblems(note));
    }
    let new = problem::changes(&cluster.view().1).unwrap().into_iter().filter(|change| change.number > known);
    new.map(|change| format!("{:?} {}", change.event(), change.problem.unwrap().name)).collect()
}

#[test]
fn a_change_is_recorded_once_when_two_surveys_agree() {
    let (mut cluster, mut recorder) = (Cluster::new(NEWEST), Recorder::default());
    let (degraded, outage) = (Some(Impact::Degraded), Some(Impact::Outage));
    for (step, (impact, expected)) in [
        (degraded, ""),
        (None, ""),
        (degraded, ""),
        (degraded, "Start web"),
        (None, ""),
        (outage, ""),
        (outage, "Worse web"),
        (degraded, ""),
        (degraded, ""),
        (None, ""),
        (None, "End web"),
    ]
    .into_iter()
    .enumerate()
    {
        let problems = Vec::from_iter(impact.map(|impact| finding("web", impact)));
        assert_eq!(survey(&mut cluster, &mut Recorder::default(), &problems), [""; 0], "a new leader at step {step}");
        assert_eq!(survey(&mut cluster, &mut recorder, &problems).concat(), expected, "step {step}");
    }
}

#[test]
fn a_flood_of_mild_problems_hides_no_outage_and_fills_no_table() {
    let (mut cluster, mut recorder) = (Cluster::new(NEWEST), Recorder::default());
    cluster.execute(Command::SetWebhook(SetWebhook { url: "https://chat.test/hook".into() }));
    let mut problems = Vec::from_iter((0..1_200).map(|job| finding(job, Impact::WorkFailed)));
    let mut surveys =
        |problems: &[Problem]| Vec::from_iter((0..12).flat_map(|_| survey(&mut cluster, &mut recorder, problems)));
    assert_eq!(surveys(&problems).len(), 800);
    problems.insert(0, finding("db", Impact::Outage));
    assert_eq!(surveys(&problems), ["Start db"]);
    assert_eq!(surveys(&[]).len(), 801);

    let next = |cluster: &Cluster| {
        let rows = cluster.view().1;
        problem::undelivered(&rows, &problem::log(&rows).unwrap()).unwrap().unwrap().number
    };
    assert_eq!((problem::changes(&cluster.view().1).unwrap().len(), next(&cluster)), (1_000, 604));
    for (number, is_retried, expected) in [(1, false, 604), (604, true, 604), (604, false, 605), (604, false, 605)] {
        cluster.execute(Command::NoteDelivery(NoteDelivery { number, is_retried, ..Default::default() }));
        assert_eq!(next(&cluster), expected);
    }
    cluster.execute(Command::SetWebhook(SetWebhook { url: "https://chat.test/corrected".into() }));
    assert_eq!(next(&cluster), 605);
}

#[test]
fn the_webhook_is_told_that_it_misses_mild_problems() {
    let (mut cluster, mut recorder) = (Cluster::new(NEWEST), Recorder::default());
    cluster.execute(Command::SetWebhook(SetWebhook { url: "https://chat.test/hook".into() }));
    for (jobs, last_change) in [(900, "Start unsent"), (0, "End unsent")] {
        let mut changes = Vec::new();
        for _ in 0..16 {
            let (head, rows) = cluster.view();
            let mut problems = Findings::of_state(&head, &rows, ClusterTime(head.cluster_time_ms)).unwrap().problems;
            problems.extend((0..jobs).map(|job| finding(job, Impact::WorkFailed)));
            changes.extend(survey(&mut cluster, &mut recorder, &problems));
        }
        assert_eq!(changes.last().unwrap(), last_change);
    }
}
