//! The released items of `cairn-state`.

pub use self::{vm as guest, workflow as run};

pub mod alarm {
    pub use cairn_state::alarm::{all, check};
}

pub mod auth {
    pub use cairn_state::auth::{
        Auth, Password, ROOT, Rights, User, check_change, check_command, read_token, sign_token,
    };
}

pub mod backup {
    pub use cairn_state::backup::{Reader, Writer, head, length};
}

pub mod calendar {
    pub use cairn_state::calendar::{SLOWED_MAX, at, now, steady_at};
}

pub mod command {
    pub use cairn_state::command::{
        Checked, check, check_kind, is_put_off, plain, refusal, refused, reject, rejection,
    };
}

pub mod defragment {
    pub use cairn_state::defragment::Defragmenter;
}

pub mod etcd {
    pub use cairn_state::etcd::{APPLIED, Contents, Snapshot};
}

pub mod event {
    pub use cairn_state::event::list;
}

pub mod format {
    pub use cairn_state::format::{ALL, FIRST, NEWEST};
}

pub mod job {
    pub use cairn_state::job::{all, check_put, find, get, list, spec, version};
}

pub mod kind {
    pub use cairn_state::kind::{Batching, Corrupt, Growth, KeyRequest, Sender, Traits, Visibility, traits};
}

pub mod kv {
    pub use cairn_state::kv::{
        Change, KeyIndex, NoAnswer, Store, check_delete_range, check_put, check_range, check_txn, check_txn_within,
        is_sweeping, is_within, only_reads, prefix_end, puts, signed,
    };
}

pub mod lease {
    pub use cairn_state::lease::{all, check_grant, check_list, check_renewal, ended, find, time_to_live};
}

pub mod machine {
    pub use cairn_state::machine::{State, StateReader, file_bytes, file_name, head_digest};
}

pub mod member {
    pub use cairn_state::member::{all, find, is_legal, is_live, is_removed, is_server};
}

pub mod schedule {
    pub use cairn_state::schedule::Schedule;
}

pub mod secret {
    pub use cairn_state::secret::{missing, reveal};
}

pub mod service {
    pub use cairn_state::service::{PORT_TAKEN, instances, is_alike, is_needed, lasts, outline, silent_from};
}

pub mod session {
    pub use cairn_state::session::idle;
}

pub mod snapshot {
    pub use cairn_state::snapshot::{Import, export, refound, remove, room_for, room_for_copy};
}

pub mod table {
    pub use cairn_state::table::{
        ALL, EachRow, KeyRange, Read, Rows, TABLES, Table, View, each, find, full_digest, key_number, number_key,
        prefix_range, row_digest,
    };
}

pub mod task {
    pub use cairn_state::task::{
        OPTIONS, OUT_OF_MEMORY, SERVICES, check_exit, check_options, check_spec, check_submitted, check_with, current,
        cut, find, find_name, fixed_ports, is_ended, is_legal, list, of_worker, placeable, understanding, wanted,
    };
}

pub mod vm {
    pub use cairn_state::vm::{files, is_at_home, of};
}

pub mod worker {
    pub use cairn_state::worker::{
        all, check_features, find, fits, is_available, is_expired, is_legal, of_members, remaining,
    };
}

pub mod workflow {
    pub use cairn_state::workflow::{
        changed, check_change, check_host, check_records, entries, find, get, has_host, is_due, is_ended, list,
        next_due, path, paths,
    };
}
