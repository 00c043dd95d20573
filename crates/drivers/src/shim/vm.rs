//! Executes a VM's commands and exchanges its orders, on a thread of its own: a hypervisor does not answer while it
//! writes the guest's memory.

use std::path::PathBuf;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex};

use cairn_model::proto::v1::OrderResult;
use cairn_worker::supervisor::vm::{Answer, Command, Effect, Event};
use cairn_worker::supervisor::{self, POLL};

use super::Message;
use crate::attempt::snapshots;
use crate::attempt::vm::{Report, read_order, short, write_report};
use crate::driver::Hypervisor;

/// The main thread's handle on the VM's thread.
pub(super) struct VmThread {
    effects: Sender<Effect>,
    /// Held while the manifest is stored; true once that is no longer allowed.
    is_closed: Arc<Mutex<bool>>,
}

impl VmThread {
    pub(super) fn spawn(dir: PathBuf, hypervisor: Box<dyn Hypervisor>, inbox: Sender<Message>) -> Self {
        let (effects, receiver) = mpsc::channel();
        let is_closed = Arc::<Mutex<bool>>::default();
        let exchange = Exchange {
            dir,
            hypervisor,
            inbox,
            is_closed: is_closed.clone(),
            report: Report::default(),
            is_report_written: false,
            order: None,
            answer: None,
        };
        std::thread::spawn(move || exchange.run(&receiver));
        Self { effects, is_closed }
    }

    /// Queues an effect. The supervisor has at most one command and one answer outstanding.
    pub(super) fn send(&self, effect: Effect) {
        let _ = self.effects.send(effect);
    }

    /// Waits for a store in flight, and prevents further ones. Once the exit is recorded, the node owns the manifest.
    pub(super) fn close(&self) {
        *self.is_closed.lock().expect("no code panics while it stores the manifest") = true;
    }
}

/// Where the current order came from.
#[derive(Clone, Copy)]
enum Source {
    /// The log, with this token.
    Log(u64),
    /// A direct call, with this number.
    Call(u64),
}

struct Exchange {
    dir: PathBuf,
    hypervisor: Box<dyn Hypervisor>,
    inbox: Sender<Message>,
    is_closed: Arc<Mutex<bool>>,
    report: Report,
    is_report_written: bool,
    order: Option<Source>,
    answer: Option<Answer>,
}

impl Exchange {
    fn deliver(&self, event: Event) {
        let _ = self.inbox.send(Message::Event(supervisor::Event::Vm(event)));
    }

    fn run(mut self, effects: &Receiver<Effect>) {
        match self.hypervisor.connect() {
            Ok((manifest, status)) => {
                self.report.status = status;
                self.deliver(Event::Ready(Box::new(manifest)));
            }
            Err(error) => return self.deliver(Event::Unreachable(error)),
        }
        loop {
            match effects.recv_timeout(POLL) {
                Ok(Effect::Execute(command)) => self.execute(&command),
                Ok(Effect::Answer(answer)) => self.answer = Some(answer),
                Ok(Effect::Publish(state, cause)) => {
                    self.report.status.set_state(state);
                    self.report.status.cause = short(&cause);
                    self.is_report_written = false;
                }
                Err(RecvTimeoutError::Disconnected) => return,
                Err(RecvTimeoutError::Timeout) if self.order.is_none() => self.take_order(),
                Err(RecvTimeoutError::Timeout) => {}
            }
            self.publish();
        }
    }

    fn execute(&mut self, command: &Command) {
        let gate = self.is_closed.clone();
        let is_closed = matches!(command, Command::Store(_)).then(|| gate.lock().expect("no code panics holding it"));
        if is_closed.as_deref() != Some(&true) {
            let outcome = self.hypervisor.execute(command);
            self.deliver(Event::Done(outcome));
        }
    }

    fn take_order(&mut self) {
        let answered = self.report.result.as_ref().map_or(0, |result| result.token);
        if let Some(order) = read_order(&self.dir).filter(|order| order.token > answered) {
            self.order = Some(Source::Log(order.token));
            self.deliver(Event::Order(Box::new(order)));
        } else if let Some((number, order)) = snapshots::take(&self.dir) {
            self.order = Some(Source::Call(number));
            match order {
                Ok(order) => self.deliver(Event::Order(Box::new(order.into()))),
                Err(error) => self.answer = Some(Err(format!("cannot read the order: {error}"))),
            }
        }
    }

    /// Writes the answer and the report. A failed write is repeated, and commands are still executed meanwhile.
    fn publish(&mut self) {
        let is_answered = match (self.order, &self.answer) {
            (Some(Source::Log(token)), Some(answer)) => {
                self.report.result =
                    Some(OrderResult { token, error: short(answer.as_ref().err().map_or("", |why| why)) });
                self.is_report_written = false;
                true
            }
            (Some(Source::Call(number)), Some(answer)) => snapshots::write_answer(&self.dir, number, answer).is_ok(),
            _ => false,
        };
        if is_answered {
            self.order = None;
            self.answer = None;
        }
        self.is_report_written = self.is_report_written || write_report(&self.dir, &self.report).is_ok();
    }
}
