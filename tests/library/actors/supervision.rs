//! Supervision, against a model of OTP's rules.

use super::*;

/// A flat supervisor: for each child its policy, and whether it runs. `None` once it is forgotten.
struct Model {
    strategy: Strategy,
    children: Vec<Option<(Restart, bool)>>,
    restarts_left: usize,
}

impl Model {
    fn running(&self) -> Vec<usize> {
        (0..self.children.len()).filter(|at| matches!(self.children[*at], Some((_, true)))).collect()
    }

    /// The hooks that run after a child has exited.
    fn exit(&mut self, at: usize, has_failed: bool) -> Vec<String> {
        let restart = self.children[at].unwrap().0;
        self.children[at] = (restart != Restart::Temporary).then_some((restart, false));
        if restart == Restart::Temporary || restart == Restart::Transient && !has_failed {
            return Vec::new();
        }
        let gives_up = self.restarts_left == 0;
        self.restarts_left = self.restarts_left.saturating_sub(1);
        let affected = match self.strategy {
            Strategy::OneForOne if !gives_up => at..at + 1,
            Strategy::RestForOne if !gives_up => at..self.children.len(),
            _ => 0..self.children.len(),
        };
        let stopped = self.running().into_iter().rev().filter(|at| affected.contains(at));
        let mut hooks: Vec<String> = stopped.map(|at| format!("stop c{at}@n: shut down")).collect();
        for at in affected {
            let restarted = self.children[at].filter(|(restart, _)| *restart != Restart::Temporary && !gives_up);
            self.children[at] = restarted.map(|(restart, _)| (restart, true));
            hooks.extend(restarted.map(|_| format!("start c{at}@n")));
        }
        hooks
    }
}

fn child(name: &str, log: &Log) -> Child {
    let log = log.clone();
    Child::new(name, move || log.probe())
}

#[test]
fn restarts_follow_the_model() {
    async fn one_tree(system: &System, sim: &Simulation, log: &Log) {
        let pick = |count: usize| sim.random(0..count as u64) as usize;
        let strategy = [Strategy::OneForOne, Strategy::OneForAll, Strategy::RestForOne][pick(3)];
        let policy = |_| Some(([Restart::Permanent, Restart::Transient, Restart::Temporary][pick(3)], true));
        let mut model = Model { strategy, children: (0..=pick(5)).map(policy).collect(), restarts_left: pick(5) };
        let mut tree = Supervisor::new("root", strategy).intensity(model.restarts_left, seconds(3_600));
        for (at, (restart, _)) in model.children.iter().flatten().enumerate() {
            tree = tree.child(child(&format!("c{at}"), log).restart(*restart));
        }
        let root = system.supervise(tree.backoff(millis(pick(2) as u64 * 2), millis(5))).await.unwrap();
        assert_eq!(log.take(), model.running().iter().map(|at| format!("start c{at}@n")).collect::<Vec<_>>());
        for _ in 0..pick(10) {
            let (running, message) = (model.running(), [Do::Stop, Do::Fail, Do::Panic][pick(3)].clone());
            let Some(at) = running.get(pick(running.len().max(1))).copied() else { break };
            let _ = system.actor::<Probe>(&format!("c{at}")).unwrap().ask(message.clone()).await;
            system.sleep(millis(20)).await;
            let own_hook = usize::from(!matches!(message, Do::Panic));
            assert_eq!(log.take()[own_hook..], model.exit(at, !matches!(message, Do::Stop)));
        }
        root.stop().await;
        let stops: Vec<String> = model.running().iter().rev().map(|at| format!("stop c{at}@n: shut down")).collect();
        assert_eq!((log.take(), system.statistics().actors), (stops, 0));
    }
    simulate(0..2, |sim| async move {
        let node = empty(&sim, "n").await;
        node.run(|system| async move {
            for _ in 0..150 {
                one_tree(&system, &sim, &Log::default()).await;
            }
        })
        .await;
    });
}

#[test]
fn a_child_keeps_its_address_and_queue_over_an_escalation() {
    on_a_node(|system, log| async move {
        let inner = Supervisor::new("inner", Strategy::OneForOne).intensity(0, seconds(5)).child(child("p", &log));
        let outer = Supervisor::new("outer", Strategy::OneForOne).backoff(seconds(1), seconds(1));
        let root = system.supervise(outer.child(Child::supervisor(inner))).await.unwrap();
        let p = system.actor::<Probe>("p").unwrap();
        for message in [Do::Add(100), Do::Panic, Do::Add(1)] {
            p.tell(message).await.unwrap();
        }
        fails(p.ask_within(Do::Add(10), millis(900)).await, ErrorKind::Unavailable, "not delivered");
        assert_eq!(p.ask(Do::Add(1)).await, Ok(2));
        fails(root.start_child(child("p", &log)).await, ErrorKind::Taken, "p@n exists");
        let name = root.start_child(child("", &log).stop_timeout(millis(100))).await.unwrap();
        system.actor::<Probe>(&name).unwrap().tell(Do::Sleep(60_000)).await.unwrap();
        root.stop_child(&name).await.unwrap();
        assert_eq!(system.statistics().actors, 3);
    });
}

#[test]
fn a_failed_start_stops_what_has_started() {
    on_a_node(|system, log| async move {
        let broken = Child::new::<Probe>("q", || std::panic::resume_unwind(Box::new("no probe")));
        let tree = Supervisor::new("root", Strategy::OneForOne).child(child("p", &log)).child(broken);
        fails(system.supervise(tree).await.map(drop), ErrorKind::Failed, "the start of q failed: panicked: no probe");
        assert_eq!(
            (log.take(), system.statistics().actors),
            (vec!["start p@n".into(), "stop p@n: shut down".into()], 0)
        );
    });
}

#[test]
fn backoff_doubles_to_its_cap_and_old_restarts_are_forgotten() {
    on_a_node(|system, log| async move {
        let tree = Supervisor::new("root", Strategy::OneForOne).intensity(3, seconds(20));
        let _root = system.supervise(tree.backoff(seconds(1), seconds(3)).child(child("p", &log))).await.unwrap();
        for _ in 0..2 {
            for pause in [1_000, 2_000, 3_000] {
                log.take();
                system.actor::<Probe>("p").unwrap().ask(Do::Panic).await.unwrap_err();
                system.sleep(millis(pause - 200)).await;
                assert_eq!(log.take(), [""; 0]);
                system.sleep(millis(400)).await;
                assert_eq!(log.take(), ["start p@n"]);
            }
            system.sleep(seconds(20)).await;
        }
    });
}

#[test]
fn a_crashed_child_keeps_its_global_name_and_its_groups() {
    on_a_node(|system, log| async move {
        let tree = Supervisor::new("root", Strategy::OneForOne).child(child("p", &log));
        let _root = system.supervise(tree).await.unwrap();
        let (p, pool) = (system.actor::<Probe>("p").unwrap(), system.group::<Probe>("pool").unwrap());
        system.register_global("boss", &p).await.unwrap();
        pool.join(&p).await.unwrap();
        p.ask(Do::All(vec![Do::Add(100), Do::Panic])).await.unwrap_err();
        system.sleep(seconds(10)).await;
        assert_eq!(system.actor::<Probe>("boss@global").unwrap().ask(Do::Add(1)).await, Ok(1));
        assert_eq!(pool.ask_one(Do::Add(1)).await, Ok(2));
    });
}

#[test]
fn a_crashed_child_keeps_its_configured_and_its_attached_facets() {
    struct Plus(u64);
    impl Facet<Probe> for Plus {
        async fn handle(&self, message: Do, next: Next<'_, Probe>) -> Result<u64, ActorError> {
            next.run(message).await.map(|sum| sum + self.0)
        }
    }
    on_a_node(|system, log| async move {
        let child = Child::with("p", move || log.probe(), Options::new().facet(Plus(10)));
        let _root = system.supervise(Supervisor::new("root", Strategy::OneForOne).child(child)).await.unwrap();
        let p = system.actor::<Probe>("p").unwrap();
        p.attach(Plus(100)).unwrap();
        assert_eq!(p.ask(Do::Add(1)).await, Ok(111));
        for crash in [Do::Panic, Do::Fail] {
            fails(p.ask(crash).await, ErrorKind::Failed, "on purpose");
            assert_eq!(p.ask(Do::Add(1)).await, Ok(111));
        }
    });
}
