//! Exact times and sequences. The simulator checks the supervisor's promises as part of a whole cluster.

use super::vm::Command;
use super::*;

const CONFIG: Config = Config { timeout: None, kill_grace: Duration::from_secs(5), has_health_check: false };
const NEVER: u64 = 1 << 40;

fn at(millis: u64) -> Monotonic {
    Monotonic::default() + Duration::from_millis(millis)
}

fn orders(deadline: u64, stop: Option<Reason>) -> Event {
    Event::Orders(Orders { is_listed: true, deadline: Some(at(deadline)), stop })
}

fn started(config: Config, deadline: u64, boot: Option<vm::Boot>) -> Supervisor {
    let mut supervisor = Supervisor::new(config, at(0));
    assert_eq!(supervisor.handle(at(0), orders(deadline, None)), [Effect::Start]);
    assert_eq!(supervisor.handle(at(0), Event::Started(boot)), []);
    supervisor
}

fn started_vm(resume_from: Option<&str>) -> Supervisor {
    started(CONFIG, NEVER, Some(vm::Boot { attempt: "7".into(), resume_from: resume_from.map(Into::into) }))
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

/// The commands that follow an event, if those whose name starts with `failing` fail.
fn commands(supervisor: &mut Supervisor, mut event: Event, failing: &str) -> String {
    let mut names = Vec::new();
    while let [Effect::Vm(vm::Effect::Execute(command))] = &supervisor.handle(at(0), event)[..] {
        let name = format!("{command:?}").replace('"', "");
        event = Event::Vm(vm::Event::Done(if name.starts_with(failing) { Err("EIO".into()) } else { Ok(vec![]) }));
        names.push(name);
    }
    names.join(" ")
}

#[test]
fn the_deadline_cuts_the_grace_short_and_holds_while_unreadable() {
    let mut supervisor = started(CONFIG, 10_000, None);
    let unreadable = Event::Orders(Orders { is_listed: true, deadline: None, stop: None });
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
    let mut supervisor = started(Config { has_health_check: true, ..CONFIG }, NEVER, None);
    assert_eq!(supervisor.handle(at(2_000), Event::Tick), [Effect::Probe]);
    assert_eq!(supervisor.handle(at(6_000), Event::Tick), []);
    let status = health::Status { is_healthy: false, error: "refused".into() };
    assert_eq!(supervisor.handle(at(7_000), Event::Probed(Err("refused".into()))), [Effect::PublishHealth(status)]);
    assert_eq!(supervisor.handle(at(8_999), Event::Tick), []);
    assert_eq!(supervisor.handle(at(9_000), Event::Tick), [Effect::Probe]);
}

#[test]
fn a_resumed_guest_runs_only_after_the_marker_is_gone() {
    for (failing, expected) in [
        ("nothing", "LoadSnapshot(old) ClearMarker Continue DeleteSnapshot(old)"),
        ("Load", "LoadSnapshot(old) ClearMarker DeleteSnapshot(old) Quit"),
        ("Clear", "LoadSnapshot(old) ClearMarker Quit"),
    ] {
        let mut supervisor = started_vm(Some("old"));
        assert_eq!(commands(&mut supervisor, Event::Vm(vm::Event::Ready), failing), expected);
        assert_eq!(finished(&mut supervisor, 1, exited()).1.contains("EIO"), failing != "nothing");
    }
}

#[test]
fn a_failed_suspend_powers_off_within_the_ordinary_grace() {
    let mut supervisor = started_vm(None);
    supervisor.handle(at(0), Event::Vm(vm::Event::Ready));
    assert_eq!(
        commands(&mut supervisor, orders(NEVER, Some(Reason::Suspended)), "SetMarker"),
        "Pause SaveSnapshot(cairn-7) SetMarker(cairn-7) ClearMarker Continue DeleteSnapshot(cairn-7) PressPowerButton"
    );
    assert_eq!(supervisor.handle(at(3_000), Event::Tick), [Effect::Vm(vm::Effect::Execute(Command::PressPowerButton))]);
    assert_eq!(supervisor.handle(at(5_000), Event::Tick), [Effect::Kill]);
    assert_eq!(finished(&mut supervisor, 5_001, exited()).1, "its memory could not be saved: EIO");
}

#[test]
fn a_suspend_succeeds_only_with_a_durable_marker() {
    for (event, message) in
        [(Event::Vm(vm::Event::Ready), ""), (Event::Tick, "the VM ended before its memory was saved")]
    {
        let mut supervisor = started_vm(None);
        assert_eq!(supervisor.handle(at(0), orders(NEVER, Some(Reason::Suspended))), []);
        commands(&mut supervisor, event, "nothing");
        assert_eq!(finished(&mut supervisor, 1, exited()), (Reason::Suspended, message.into()));
    }
}

#[test]
fn a_renewal_during_a_slow_start_counts() {
    let mut supervisor = Supervisor::new(CONFIG, at(0));
    assert_eq!(supervisor.handle(at(0), orders(2_500, None)), [Effect::Start]);
    assert_eq!(supervisor.handle(at(1_600), Event::Started(None)), []);
    assert_eq!(supervisor.handle(at(1_601), orders(11_000, None)), []);
}

#[test]
fn a_kill_during_a_resume_keeps_the_marker() {
    let mut supervisor = started_vm(Some("old"));
    supervisor.handle(at(0), Event::Vm(vm::Event::Ready));
    assert_eq!(supervisor.handle(at(1), orders(1, None)), [Effect::Kill]);
    assert_eq!(supervisor.handle(at(2), Event::Vm(vm::Event::Done(Err("it has exited".into())))), [Effect::Kill]);
}
