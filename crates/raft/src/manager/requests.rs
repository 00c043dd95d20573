//! Takes the requests that come through a [`RaftHandle`](crate::handle::RaftHandle).

use cairn_model::ids::NodeId;
use cairn_model::limits;

use super::{Defragmenting, Manager, Stopping, Waiter};
use crate::core::Refused;
use crate::handle::{ProposeError, Request};
use crate::owner::LogJob;

impl Manager {
    pub(super) fn on_request(&mut self, request: Request) {
        match request {
            Request::Propose(proposal) => self.on_proposal(proposal),
            Request::ProposeFor { command, based_on, reply } => {
                let proposed = match self.stamp(&self.core.status()) {
                    Some(stamp) => self.core.propose_for(stamp, command, based_on),
                    None => Err(if self.core.leads() { Refused::Busy } else { Refused::NotLeader }),
                };
                match proposed {
                    Ok((index, term)) => {
                        self.waiters.insert(index, (term, Waiter::Commands(vec![(reply, None)])));
                    }
                    Err(refused) => {
                        let _ = reply.send(Err(self.refusal(refused)));
                    }
                }
            }
            Request::Introduce { id, address } => self.transport.introduce(id, address),
            Request::Change { change, based_on, reply } => match self.core.propose_members(&change, based_on) {
                Ok((index, term)) => {
                    self.waiters.insert(index, (term, Waiter::Change(reply)));
                }
                Err(refused) => {
                    let _ = reply.send(Err(self.refusal(refused)));
                }
            },
            Request::Read { reply } => self.reads.add(reply),
            Request::HandOver { to, why, reply } => {
                let refusal = if self.core.leads() { ProposeError::Busy } else { self.refusal(Refused::NotLeader) };
                let _ = reply.send(self.hand_over(to, why).ok_or(refusal));
            }
            Request::Defragment { reply } => {
                if self.defragmenting.is_none() {
                    self.defragmenting = Some(Defragmenting { reply, due: true });
                } // else the dropped reply tells the caller that one is running
            }
            Request::ScrubLog { bytes, reply } => {
                if self.has_log_room() {
                    self.send_log(LogJob::Scrub { bytes, reply });
                }
            }
            Request::Stop { reply } => {
                let patience = limits::TICK * self.core.election_ticks() as u32;
                let deadline = self.io.clock.now() + patience;
                self.stopping = Some(Stopping { reply, deadline, handed_over: false, checkpointing: false });
            }
        }
    }

    pub(super) fn hand_over(&mut self, to: Option<NodeId>, why: &'static str) -> Option<NodeId> {
        self.core.hand_over(to).inspect(|_| self.succession.on_transfer(why, self.io.clock.now()))
    }

    pub(super) fn refusal(&self, refused: Refused) -> ProposeError {
        match refused {
            Refused::NotLeader => ProposeError::NotLeader(self.core.status().leader),
            Refused::Busy => ProposeError::Busy,
        }
    }
}
