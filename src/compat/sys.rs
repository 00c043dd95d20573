//! The released items of `cairn-sys`.

pub mod child {
    pub use cairn_sys::process::child::{Child, become_program};
}

pub mod console {
    pub use cairn_sys::terminal::console::Keys;
}

pub mod stderr {
    pub use cairn_sys::terminal::stderr::{Stderr, tell};
}

pub mod stdout {
    pub use cairn_sys::terminal::stdout::{Before, TaskOutput, Unread, input_is_pipe, read_input, unread};
}
