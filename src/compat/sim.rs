//! The released items of `cairn-sim`.

pub mod bugs {
    pub mod mutant {
        pub use cairn_sim::bugs::mutant::{
            Edit, Effort, Fate, Mutant, Notices, PLANTED, all, heading, is_on, plant, row, switch_on, try_mutant,
        };
    }

    pub mod scenario {
        pub use cairn_sim::bugs::scenario::{Scenario, all};
    }
}

pub mod cluster {
    pub use cairn_sim::cluster::{CLIENT_TIMEOUT, Cluster, Condemned, Member};

    pub mod stage {}
}

pub mod host {
    pub mod clock {
        pub use cairn_sim::host::clock::{FROZEN_PPM, SimClock};
    }

    pub mod disk {
        pub use cairn_sim::host::disk::{
            Contents, DISK_ERROR, Damage, DiskCounts, DiskOp, Files, PowerCut, SimDisk, Suffered,
        };
    }

    pub mod launcher {
        pub use cairn_sim::host::launcher::{Program, RESOURCES, SimLauncher, program};
    }

    pub mod network {
        pub use cairn_sim::host::network::{
            Gate, HostId, NetworkCounts, QUEUED_MAX, REMEMBERED_MAX, REPLAY_MAX, STALL_MAX, SimNetwork, Unanswered,
            Weather, Wiretap, Words,
        };
    }

    pub mod spawn {
        pub use cairn_sim::host::spawn::{
            Crowd, FailStop, Guarded, STALLED_MAX, SimSpawn, Stall, TURN_MAX, drop_quietly,
        };
    }

    pub mod timer {
        pub use cairn_sim::host::timer::{Sleep, sleep, sleep_until, timeout, wake_at};
    }

    pub mod world {
        pub use cairn_sim::host::world::{CLEAN_CUT, Down, FailStop, Host, Seed, World, run};
    }
}

pub mod kit {
    pub use cairn_sim::kit::{SimNode, Simulation, simulate, simulate_with};
}

pub mod load {
    pub use cairn_sim::load::{Load, Loads};

    pub mod actors {
        pub use cairn_sim::load::actors::Actors;
    }

    pub mod backup {
        pub use cairn_sim::load::backup::Backup;
    }

    pub mod compaction {
        pub use cairn_sim::load::compaction::Compaction;
    }

    pub mod jobs {
        pub use cairn_sim::load::jobs::Jobs;
    }

    pub mod json {
        pub use cairn_sim::load::json::every_other;
    }

    pub mod keys {
        pub use cairn_sim::load::keys::{Ask, KeyLoad, Keys, LOUD_READS, Notes, run};
    }

    pub mod leases {
        pub use cairn_sim::load::leases::{LeaseHolders, Note, PREFIX, What};
    }

    pub mod objects {
        pub use cairn_sim::load::objects::Objects;

        pub mod script {
            pub use cairn_sim::compat::objects::{Op, Script};
            pub use cairn_sim::load::objects::script::{
                ATTEMPTS, BOX, FLOW, JAR, KEYS, LOG, Misdeed, OBJECTS, PLAIN, Target,
            };
        }
    }

    pub mod output {
        pub use cairn_sim::load::output::OutputReader;
    }

    pub mod protocol {
        pub use cairn_sim::load::protocol::{EtcdClient, Protocol, Witness};
    }

    pub mod readers {
        pub use cairn_sim::load::readers::{FIRST_READER, READER_TIMEOUT, Readers, read};
    }

    pub mod services {
        pub use cairn_sim::load::services::Services;
    }

    pub mod stock {
        pub use cairn_sim::load::stock::Stock;
    }

    pub mod tasks {
        pub use cairn_sim::load::tasks::{Heard, MARK, Submission, Submissions, Submitter, submit_each};
    }

    pub mod tuples {
        pub use cairn_sim::load::tuples::Tuples;
    }

    pub mod unauthenticated {
        pub use cairn_sim::load::unauthenticated::Unauthenticated;
    }

    pub mod user_leases {
        pub use cairn_sim::load::user_leases::UserLeases;
    }

    pub mod users {
        pub use cairn_sim::load::users::{FIRST_USER, May, Permissions, Step, Told, Users};
    }

    pub mod watchers {
        pub use cairn_sim::load::watchers::{Log, Told, Watchers};
    }

    pub mod workflows {
        pub use cairn_sim::compat::workflows::start;
        pub use cairn_sim::load::workflows::{HELPER, INTRUDER, NAME, VAULT, Workflows};

        pub mod program {
            pub use cairn_sim::compat::workflows::{Op, draw, may_come};
            pub use cairn_sim::load::workflows::program::{Came, Features, Input};
        }
    }
}

pub mod model {
    pub use cairn_sim::consensus::{RUNS, plan, run};
}

pub mod oracle {
    pub use cairn_sim::oracle::{Applied, Disks, Evidence, Oracle, Oracles, Violation, Violations};

    pub mod actors {
        pub use cairn_sim::oracle::actors::{Ledger, LetterId, MONITORS, Promises, SUCCESSOR, TIMERS};
    }

    pub mod answered {
        pub use cairn_sim::oracle::answered::check;
    }

    pub mod attempts {
        pub use cairn_sim::oracle::attempts::{BY_LEASE, Ledger};
    }

    pub mod authorization {
        pub use cairn_sim::oracle::authorization::Authorization;
    }

    pub mod auto_compaction {
        pub use cairn_sim::oracle::auto_compaction::AutoCompaction;
    }

    pub mod bounds {
        pub use cairn_sim::oracle::bounds::Bounds;
    }

    pub mod budget {
        pub use cairn_sim::oracle::budget::{Budget, check_removal};
    }

    pub mod canonical {
        pub use cairn_sim::oracle::canonical::Canonical;
    }

    pub mod chores {
        pub use cairn_sim::oracle::chores::{CHORE, Chores, RETENTION};
    }

    pub mod determinism {
        pub use cairn_sim::oracle::determinism::differing;
    }

    pub mod digest {
        pub use cairn_sim::oracle::digest::Digests;
    }

    pub mod disks {
        pub use cairn_sim::oracle::disks::{Durability, on_boot, on_damage};
    }

    pub mod election {
        pub use cairn_sim::oracle::election::Elections;
    }

    pub mod exactly_once {
        pub use cairn_sim::oracle::exactly_once::{ExactlyOnce, check};
    }

    pub mod fail_stops {
        pub use cairn_sim::oracle::fail_stops::is_excused;
    }

    pub mod far {
        pub use cairn_sim::oracle::far::Far;
    }

    pub mod formats {
        pub use cairn_sim::oracle::formats::Formats;
    }

    pub mod jobs {
        pub use cairn_sim::oracle::jobs::{Patience, SPARSE, check};
    }

    pub mod key_leases {
        pub use cairn_sim::oracle::key_leases::{KeyLeases, LASTS, LOCK};
    }

    pub mod linearizable {
        pub use cairn_sim::oracle::linearizable::{Linearizable, check};
    }

    pub mod logs {
        pub use cairn_sim::oracle::logs::{Logs, LogsOfMembers};
    }

    pub mod membership {
        pub use cairn_sim::oracle::membership::{Membership, check_workers};
    }

    pub mod monotonic {
        pub use cairn_sim::oracle::monotonic::Monotonic;
    }

    pub mod objects {
        pub use cairn_sim::oracle::objects::Ledger;
    }

    pub mod outcomes {
        pub use cairn_sim::oracle::outcomes::{all, check, work};
    }

    pub mod promise {
        pub use cairn_sim::oracle::promise::{Promised, Promises};
    }

    pub mod quota {
        pub use cairn_sim::oracle::quota::{Quota, most};
    }

    pub mod recovery {
        pub use cairn_sim::oracle::recovery::{RECOVERY_MAX, TASKS_MAX, core};
    }

    pub mod revisions {
        pub use cairn_sim::oracle::revisions::Revisions;
    }

    pub mod services {
        pub use cairn_sim::oracle::services::{Addresses, STALE_MAX};
    }

    pub mod sessions {
        pub use cairn_sim::oracle::sessions::Sessions;
    }

    pub mod tuples {
        pub use cairn_sim::oracle::tuples::{Found, Ledger, Look, Promises, Seen, Take, Written, at_least};
    }

    pub mod watch {
        pub use cairn_sim::oracle::watch::{Watch, Watched};
    }

    pub mod watches {
        pub use cairn_sim::oracle::watches::{Watches, last_change};
    }

    pub mod worker_leases {
        pub use cairn_sim::oracle::worker_leases::{LEASE_OVER, WorkerLeases};
    }

    pub mod workflows {
        pub use cairn_sim::compat::workflows::{Check, Started, is_poison};
        pub use cairn_sim::oracle::workflows::{Executing, HELPERS_MAX, Ledger, Life, SHARED_KEY, SUBMITTED_BY};
    }
}

pub mod plan {
    pub use cairn_sim::plan::{ACTOR_KEY_BYTES, Plan, tokens};

    pub mod aim {
        pub use cairn_sim::plan::aim::{names, one_of_each};
    }

    pub mod draw {
        pub use cairn_sim::plan::draw::{CRASH_PATIENCE, MOVES_MAX, loud, one_of_each_kind};
    }

    pub mod fault {
        pub use cairn_sim::plan::fault::{Class, Fault, Links, Place, Places};
    }
}

pub mod record {
    pub mod cost {
        pub use cairn_sim::record::cost::{Costs, measure, of, take, used};
    }

    pub mod diagram {
        pub use cairn_sim::record::diagram::page;
    }

    pub mod export {
        pub use cairn_sim::record::export::{edn, json_lines};
    }

    pub mod history {
        pub use cairn_sim::record::history::{History, Interval, Op, Record, Seen};
    }

    pub mod mark {
        pub use cairn_sim::record::mark::{Hits, MARKS, Marks, Trap, missing, note, set, take, unset};
    }

    pub mod trace {
        pub use cairn_sim::record::trace::{Note, Stop, Trace};
    }
}

pub mod run {
    pub use cairn_sim::run::{Clients, GoesOn, Mode, Recording, Report, Run, Verdict, run_plan, run_seed};

    pub mod shrink {
        pub use cairn_sim::run::shrink::{Case, failure, shrink, symptom};
    }
}
