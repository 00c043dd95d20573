//! Runs: durable executions of handlers that users wrote.
//!
//! ```text
//!   start ──► running: queued ──► unassigned ◄──► assigned ──(handler ends)──► succeeded, failed, cancelled ──► deleted
//!                                      ▲             │                                    │
//!                                      ├─(retry)── stuck ◄──(replay fails, quarantine)    │
//!                                      └─────────────────────(reset)──────────────────────┘
//! ```
//!
//! A run's state is its journal: input, results, signals and timers in log order. The workflow host passes the entries
//! to the handler one by one, so that every replay sees the same order. Each record from a host carries the fencing
//! token of the assignment and a sequence number: records of an earlier host are ignored, and duplicates are detected.
//!
//! | file | owns |
//! |---|---|
//! | `run` | a run's row, journal and timers |
//! | `end` | a run's end |
//! | `damaged` | deleting damaged runs and objects |
//! | `overflow` | the timers and children that a run's row does not list |
//! | `change`, `signal`, `cancel`, `pause`, `reset` | user commands |
//! | `kept` | the results of children that a run keeps over a reset |
//! | `settings` | each workflow's row: its limit of concurrent runs, and its retention |
//! | `space` | runs that wait for their quota of stored bytes |
//! | `retention` | deleting ended runs |
//! | `host` | workflow hosts, their leases, and which of them are standbys |
//! | `dispatch` | the assignment of runs, and the queues of those that wait for a host |
//! | `quarantine` | which run is to blame for lost hosts |
//! | `turn` | the work that becomes due with time |
//! | `record` | the records that workflow hosts report for their runs |
//! | `effect` | the records that change more than the run: keys, tasks and other runs |
//! | `object` | runs that are calls of handlers: durable objects, and deployments |

mod cancel;
mod change;
pub(crate) mod damaged;
pub(crate) mod dispatch;
mod effect;
mod end;
mod host;
mod kept;
pub(crate) mod object;
mod overflow;
mod pause;
mod quarantine;
mod record;
mod reset;
mod retention;
pub(crate) mod run;
mod settings;
mod signal;
mod space;
mod turn;

pub(crate) use self::cancel::cancel_for_job;
pub(crate) use self::change::{change, start_all, start_for_job};
pub(crate) use self::effect::on_task_ended;
pub(crate) use self::host::{keep_host, reassign_unseen, review_standbys, suspect_host};
pub(crate) use self::pause::move_to_version;
pub(crate) use self::record::record;
pub(crate) use self::settings::{configure, count_stuck, write as write_settings};
pub(crate) use self::turn::turn;
