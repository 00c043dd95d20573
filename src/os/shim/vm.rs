//! Executes a VM's commands and exchanges its snapshot orders, on a thread of its own: a hypervisor does not answer
//! while it writes the guest's memory.

use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};

use super::Message;
use crate::os::attempt::snapshots;
use crate::os::driver::Hypervisor;
use crate::supervisor::vm::{Effect, Event};
use crate::supervisor::{self, POLL};

/// Starts the thread. At most one command and one answer are queued for it.
pub(super) fn spawn(dir: PathBuf, mut hypervisor: Box<dyn Hypervisor>, inbox: Sender<Message>) -> Sender<Effect> {
    let (sender, effects) = mpsc::channel();
    let deliver = move |event| drop(inbox.send(Message::Event(supervisor::Event::Vm(event))));
    std::thread::spawn(move || {
        // The shim notices by itself that the hypervisor has exited.
        let Ok(()) = hypervisor.connect() else { return };
        deliver(Event::Ready);
        let mut current_order = None;
        let mut answer = None;
        loop {
            match effects.recv_timeout(POLL) {
                Ok(Effect::Execute(command)) => deliver(Event::Done(hypervisor.execute(&command))),
                Ok(Effect::Answer(outcome)) => answer = Some(outcome),
                Err(RecvTimeoutError::Disconnected) => return,
                Err(RecvTimeoutError::Timeout)
                    if current_order.is_none()
                        && let Some((number, order)) = snapshots::take(&dir) =>
                {
                    current_order = Some(number);
                    match order {
                        Ok(order) => deliver(Event::Order(order)),
                        Err(error) => answer = Some(Err(format!("cannot read the order: {error}"))),
                    }
                }
                Err(RecvTimeoutError::Timeout) => hypervisor.idle(),
            }
            // On a full disk the write is retried, and commands are still executed meanwhile.
            if let (Some(number), Some(outcome)) = (current_order, &answer)
                && snapshots::write_answer(&dir, number, outcome).is_ok()
            {
                current_order = None;
                answer = None;
            }
        }
    });
    sender
}
