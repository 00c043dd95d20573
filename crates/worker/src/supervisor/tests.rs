//! Exact times and sequences. The simulator checks the supervisor's promises as part of a whole cluster.

use cairn_model::proto::v1::vm_status::State;
use cairn_model::proto::v1::volume_order::Verb;
use cairn_model::proto::v1::{Manifest, VolumeOrder, VolumeSnapshot};

use super::vm::{Command, Reply, RunState};
use super::*;

const CONFIG: Config = Config { timeout: None, kill_grace: Duration::from_secs(5), probes: None };
const NEVER: u64 = 1 << 40;

fn at(millis: u64) -> Monotonic {
    Monotonic::default() + Duration::from_millis(millis)
}

fn orders(deadline: u64, stop: Option<Reason>) -> Event {
    Event::Orders(Orders { is_listed: true, deadline: Some(at(deadline)), stop, files: None })
}

fn started(config: Config, deadline: u64, boot: Option<vm::Boot>) -> Supervisor {
    let mut supervisor = Supervisor::new(config, at(0));
    assert_eq!(supervisor.handle(at(0), orders(deadline, None)), [Effect::Start]);
    assert_eq!(supervisor.handle(at(0), Event::Started(boot)), []);
    supervisor
}

fn started_vm() -> Supervisor {
    started(CONFIG, NEVER, Some(vm::Boot { attempt: "7".into() }))
}

/// A volume with the snapshot `s`, and with suspended memory under this tag.
fn ready(suspended: &str) -> Event {
    let manifest = Manifest { suspended: suspended.into(), snapshots: in_image(&["s"]), ..Manifest::default() };
    Event::Vm(vm::Event::Ready(Box::new(manifest)))
}

fn in_image(tags: &[&str]) -> Vec<VolumeSnapshot> {
    let snapshot =
        |tag: &&str| VolumeSnapshot { name: (*tag).into(), tag: (*tag).into(), bytes: 1, ..Default::default() };
    tags.iter().map(snapshot).collect()
}

fn running_vm() -> Supervisor {
    let mut supervisor = started_vm();
    assert_eq!(commands(&mut supervisor, ready(""), "nothing"), "ListSnapshots Continue DeleteSnapshot(cairn-1)");
    supervisor
}

fn order(verb: Verb) -> Event {
    Event::Vm(vm::Event::Order(Box::new(VolumeOrder {
        token: 9,
        verb: verb.into(),
        snapshot: "s".into(),
        ..Default::default()
    })))
}

fn finished(supervisor: &mut Supervisor, millis: u64, event: Event) -> (Reason, String) {
    match &supervisor.handle(at(millis), event)[..] {
        [Effect::Finish(exit)] => (exit.reason(), exit.message.clone()),
        other => panic!("{other:?}"),
    }
}

fn exited() -> Event {
    Event::Exited(Termination { code: Some(0), ..Termination::default() })
}

/// The commands and answers that follow an event, if the commands whose name starts with `failing` fail. A store shows
/// the snapshot that the next attempt would start from.
fn commands(supervisor: &mut Supervisor, event: Event, failing: &str) -> String {
    let (mut names, mut next) = (Vec::new(), Some(event));
    while let Some(event) = next.take() {
        for effect in supervisor.handle(at(0), event) {
            let name = match &effect {
                Effect::Vm(vm::Effect::Execute(Command::Store(manifest))) => {
                    let reverts = manifest.revert.as_ref().and_then(|revert| Some(&revert.snapshot.as_ref()?.tag));
                    format!("Store({})", reverts.unwrap_or(&manifest.suspended))
                }
                Effect::Vm(vm::Effect::Execute(command)) => format!("{command:?}").replace('"', ""),
                Effect::Vm(vm::Effect::Answer(answer)) => if answer.is_ok() { "done" } else { "failed" }.into(),
                _ => continue,
            };
            if let Effect::Vm(vm::Effect::Execute(command)) = effect {
                let listed = (command == Command::ListSnapshots).then(|| Reply::Snapshots(in_image(&["s", "cairn-1"])));
                let outcome =
                    if name.starts_with(failing) { Err("EIO".into()) } else { Ok(listed.unwrap_or(Reply::Nothing)) };
                next = Some(Event::Vm(vm::Event::Done(outcome)));
            }
            names.push(name);
        }
    }
    // Every sequence prunes, and the image above never loses its garbage.
    names.join(" ").replace("ListSnapshots DeleteSnapshot(cairn-1)", "prune")
}

#[test]
fn the_deadline_cuts_the_grace_short_and_holds_while_unreadable() {
    let mut supervisor = started(CONFIG, 10_000, None);
    let unreadable = Event::Orders(Orders { is_listed: true, deadline: None, stop: None, files: None });
    assert_eq!(supervisor.handle(at(8_999), unreadable), []);
    assert_eq!(supervisor.handle(at(9_000), Event::Tick), [Effect::Terminate]);
    assert_eq!(supervisor.handle(at(9_999), Event::Tick), []);
    assert_eq!(supervisor.wake_at(at(9_999)), at(10_000));
    assert_eq!(supervisor.handle(at(10_000), Event::Tick), [Effect::Kill]);
    assert_eq!(finished(&mut supervisor, 10_001, exited()).0, Reason::LeaseEnded);
}

#[test]
fn the_first_reason_to_stop_stays_and_gets_the_whole_grace() {
    let mut supervisor = started(Config { timeout: Some(Duration::from_secs(1)), ..CONFIG }, NEVER, None);
    assert_eq!(supervisor.handle(at(1_000), Event::Tick), [Effect::Terminate]);
    assert_eq!(supervisor.handle(at(5_999), orders(NEVER, Some(Reason::Stopped))), []);
    assert_eq!(supervisor.handle(at(6_000), Event::Tick), [Effect::Kill]);
    assert_eq!(finished(&mut supervisor, 6_001, exited()).0, Reason::TimedOut);
}

#[test]
fn a_start_is_retried_only_within_its_time_limit_and_the_lease() {
    let failed = || Event::StartFailed { error: "EAGAIN".into(), is_permanent: false };
    for (deadline, last, reason) in [(NEVER, failed(), Reason::Lost), (4_000, Event::Tick, Reason::LeaseEnded)] {
        let mut supervisor = Supervisor::new(CONFIG, at(0));
        assert_eq!(supervisor.handle(at(0), orders(deadline, None)), [Effect::Start]);
        assert_eq!(supervisor.handle(at(0), failed()), []);
        assert_eq!(supervisor.handle(at(50), Event::Tick), [Effect::Start]);
        assert_eq!(finished(&mut supervisor, 3_000, last).0, reason);
    }
}

#[test]
fn probes_do_not_overlap() {
    let mut supervisor = started(Config { probes: Some(health::Timing::new(0, false)), ..CONFIG }, NEVER, None);
    assert_eq!(supervisor.handle(at(2_000), Event::Tick), [Effect::Probe]);
    assert_eq!(supervisor.handle(at(6_000), Event::Tick), []);
    let status = health::Status { is_healthy: false, error: "refused".into() };
    assert_eq!(supervisor.handle(at(7_000), Event::Probed(Err("refused".into()))), [Effect::PublishHealth(status)]);
    assert_eq!(supervisor.handle(at(8_999), Event::Tick), []);
    assert_eq!(supervisor.handle(at(9_000), Event::Tick), [Effect::Probe]);
}

#[test]
fn a_resumed_guest_runs_only_once_the_manifest_has_let_go_of_its_memory() {
    for (failing, expected) in [
        ("nothing", "ListSnapshots LoadSnapshot(cairn-1) Store() Continue DeleteSnapshot(cairn-1)"),
        ("Load", "ListSnapshots LoadSnapshot(cairn-1) Quit"),
        ("Store", "ListSnapshots LoadSnapshot(cairn-1) Store()"),
    ] {
        let mut supervisor = started_vm();
        assert_eq!(commands(&mut supervisor, ready("cairn-1"), failing), expected);
        assert_eq!(finished(&mut supervisor, 1, exited()).1.contains("EIO"), failing == "Load");
    }
}

#[test]
fn a_restore_has_a_way_back_before_it_loads() {
    let way_back = "prune Pause SaveDisk(cairn-undo-7) Store(cairn-undo-7) LoadSnapshot(s)";
    for (failing, expected) in [
        ("nothing", format!("{way_back} Store() Continue prune done")),
        ("Load", format!("{way_back} Store(cairn-undo-7) failed Quit")),
        ("SaveDisk", "prune Pause SaveDisk(cairn-undo-7) Continue prune failed".into()),
    ] {
        assert_eq!(commands(&mut running_vm(), order(Verb::Restore), failing), expected);
    }
}

#[test]
fn a_failed_suspend_order_leaves_the_guest_running() {
    let sequence = commands(&mut running_vm(), order(Verb::Suspend), "Save");
    assert_eq!(sequence, "prune Pause SaveSnapshot(cairn-7) Continue prune failed");
    let mut supervisor = running_vm();
    let sequence = commands(&mut supervisor, order(Verb::Suspend), "nothing");
    assert_eq!(sequence, "prune Pause SaveSnapshot(cairn-7) Store(cairn-7) done Quit");
    assert_eq!(finished(&mut supervisor, 1, exited()), (Reason::Suspended, String::new()));
}

#[test]
fn a_failed_suspend_of_the_job_powers_off_within_the_ordinary_grace() {
    let mut supervisor = running_vm();
    assert_eq!(
        commands(&mut supervisor, orders(NEVER, Some(Reason::Suspended)), "Save"),
        "prune Pause SaveSnapshot(cairn-7) Continue prune PressPowerButton"
    );
    assert_eq!(supervisor.handle(at(3_000), Event::Tick), [Effect::Vm(vm::Effect::Execute(Command::PressPowerButton))]);
    assert_eq!(supervisor.handle(at(5_000), Event::Tick), [Effect::Kill]);
    assert_eq!(finished(&mut supervisor, 5_001, exited()).1, "its memory could not be saved: EIO");
}

#[test]
fn a_suspend_succeeds_only_with_a_durable_manifest() {
    for (event, message) in [(ready(""), ""), (Event::Tick, "the VM ended before its memory was saved")] {
        let mut supervisor = started_vm();
        assert_eq!(supervisor.handle(at(0), orders(NEVER, Some(Reason::Suspended))), []);
        commands(&mut supervisor, event, "nothing");
        assert_eq!(finished(&mut supervisor, 1, exited()), (Reason::Suspended, message.into()));
    }
}

#[test]
fn a_full_disk_shows_until_the_guest_runs_and_a_panic_ends_the_attempt() {
    let mut supervisor = running_vm();
    let mut finds = |millis, state| {
        assert_eq!(supervisor.handle(at(millis), Event::Tick), [Effect::Vm(vm::Effect::Execute(Command::QueryState))]);
        let effects = supervisor.handle(at(millis), Event::Vm(vm::Event::Done(Ok(Reply::State(state)))));
        if matches!(effects[0], Effect::Vm(vm::Effect::Execute(_))) {
            assert_eq!(supervisor.handle(at(millis), Event::Vm(vm::Event::Done(Ok(Reply::Nothing)))), []);
        }
        effects
    };
    assert!(matches!(
        finds(1_000, RunState::DiskFull)[..],
        [Effect::Vm(vm::Effect::Execute(Command::Continue)), Effect::Vm(vm::Effect::Publish(State::Paused, _))]
    ));
    assert_eq!(finds(2_000, RunState::Running), [Effect::Vm(vm::Effect::Publish(State::Running, String::new()))]);
    assert_eq!(finds(3_000, RunState::Crashed("panic".into())), [Effect::Vm(vm::Effect::Execute(Command::Quit))]);
    assert_eq!(finished(&mut supervisor, 3_001, exited()), (Reason::Exited, "panic".into()));
}

#[test]
fn a_renewal_during_a_slow_start_counts() {
    let mut supervisor = Supervisor::new(CONFIG, at(0));
    assert_eq!(supervisor.handle(at(0), orders(2_500, None)), [Effect::Start]);
    assert_eq!(supervisor.handle(at(1_600), Event::Started(None)), []);
    assert_eq!(supervisor.handle(at(1_601), orders(11_000, None)), []);
}

#[test]
fn a_kill_during_a_resume_keeps_the_memory() {
    let mut supervisor = started_vm();
    supervisor.handle(at(0), ready("cairn-1"));
    assert_eq!(supervisor.handle(at(1), orders(1, None)), [Effect::Kill]);
    assert_eq!(supervisor.handle(at(2), Event::Vm(vm::Event::Done(Err("it has exited".into())))), [Effect::Kill]);
}

#[test]
fn the_grace_belongs_to_all_processes() {
    let main_exited = || Event::MainExited { was_shim_signalled: false };
    assert_eq!(started(CONFIG, NEVER, None).handle(at(10), main_exited()), [Effect::Kill], "nobody asked it to stop");
    let mut supervisor = started(CONFIG, NEVER, None);
    assert_eq!(supervisor.handle(at(10), orders(NEVER, Some(Reason::Stopped))), [Effect::Terminate]);
    assert_eq!(supervisor.handle(at(20), main_exited()), [Effect::TerminateRest]);
    assert_eq!(supervisor.handle(at(5_009), Event::Tick), []);
    assert_eq!(supervisor.handle(at(5_010), Event::Tick), [Effect::Kill]);
}

#[test]
fn changed_files_are_signalled_once_the_program_can_handle_that() {
    let files = |files| Event::Orders(Orders { is_listed: true, deadline: Some(at(NEVER)), stop: None, files });
    let mut supervisor = Supervisor::new(CONFIG, at(0));
    supervisor.handle(at(0), files(Some(1)));
    supervisor.handle(at(0), Event::Started(None));
    let mut reloads = |millis, event| supervisor.handle(at(millis), event) == [Effect::Reload];
    assert!(!reloads(100, files(Some(2))) && !reloads(1_999, Event::Tick) && reloads(2_000, Event::Tick));
    assert!(!reloads(2_100, files(Some(3))) && reloads(3_000, Event::Tick));
    assert!(!reloads(9_000, files(None)) && !reloads(9_100, files(Some(3))), "a torn read is no change");
}

#[test]
fn a_guest_that_ends_by_itself_is_named_as_the_cause() {
    let exited = Event::Exited(Termination { code: Some(0), ..Termination::default() });
    assert_eq!(finished(&mut running_vm(), 0, exited), (Reason::Exited, GUEST_ENDED.into()));
}

#[test]
fn a_silent_hypervisor_fails_the_probes() {
    let config = Config { probes: Some(health::Timing::new(0, false)), ..CONFIG };
    let mut supervisor = started(config, NEVER, Some(vm::Boot { attempt: "7".into() }));
    commands(&mut supervisor, ready(""), "nothing");
    assert_eq!(supervisor.handle(at(1_000), Event::Tick), [Effect::Vm(vm::Effect::Execute(Command::QueryState))]);
    assert_eq!(supervisor.handle(at(11_999), Event::Tick), [Effect::Probe]);
    supervisor.handle(at(11_999), Event::Probed(Ok(())));
    let silent = health::Status { is_healthy: false, error: "its hypervisor does not answer".into() };
    assert_eq!(supervisor.handle(at(14_000), Event::Tick), [Effect::PublishHealth(silent)]);
    supervisor.handle(at(15_000), Event::Vm(vm::Event::Done(Ok(Reply::State(RunState::Running)))));
    assert_eq!(supervisor.handle(at(16_000), Event::Tick), [Effect::Probe]);
}

#[test]
fn a_freeze_ends_at_its_limit_or_with_a_stop_and_fails_no_probe() {
    let freeze = || Event::Freeze(Duration::from_secs(10));
    let mut supervisor = started(Config { probes: Some(health::Timing::new(0, true)), ..CONFIG }, NEVER, None);
    assert_eq!(supervisor.handle(at(1_000), Event::Tick), [Effect::Probe]);
    assert_eq!(supervisor.handle(at(1_000), freeze()), [Effect::SetFrozen(true)]);
    assert_eq!(supervisor.handle(at(6_000), Event::Probed(Err("timeout".into()))), []);
    assert_eq!(supervisor.handle(at(10_999), Event::Tick), []);
    assert_eq!(supervisor.handle(at(11_000), Event::Tick), [Effect::SetFrozen(false), Effect::Probe]);
    assert!(matches!(supervisor.handle(at(11_001), Event::Probed(Err("sick".into())))[..], [Effect::PublishHealth(_)]));

    assert_eq!(supervisor.handle(at(11_002), freeze()), [Effect::SetFrozen(true)]);
    let stop = orders(NEVER, Some(Reason::Stopped));
    assert_eq!(supervisor.handle(at(11_003), stop), [Effect::Terminate, Effect::SetFrozen(false)]);
    assert_eq!(supervisor.handle(at(11_004), freeze()), []);
}
