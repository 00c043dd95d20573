//! The released items of `cairn-control`.

pub mod controller {
    pub use cairn_control::controller::{
        Historian, History, Schedules, Services, assign, check_removal, compact, expire, has_caught_up, promote,
        raise_format, raise_no_space, set_calendar, sweep, turn_runs,
    };
}

pub mod scheduler {
    pub use cairn_control::scheduler::{
        Crowds, Dimension, LIMITS, Unfit, VM, explain, explain_text, place, place_among, unfit,
    };
}
