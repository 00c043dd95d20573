//! The options of `cairn start` that go straight to the node's builder. One entry declares an option, its variable, its key
//! in the file and its row in the manual.  An option that is not set keeps the builder's default.

use std::time::Duration;

use cairn_model::error::Fault;
use cairn_model::history::History;
use cairn_model::limits::TXN_OPERATIONS_CEILING;
use cairn_node::{NodeBuilder, Retention};
use cairn_state::format;

use super::config::Config;
use super::start::{CLUSTER, STORAGE};
use crate::units::{Amount, bytes, history, quota, span, whole};

/// An entry is `name: type, in file TYPE => setter;`. `Amount as PARSER` is a key that takes a number or a text.
macro_rules! settings {
    ($($(#[$help:meta])* $name:ident: $type:ty, in file $key:ty $(as $parser:ident)? => $set:expr;)*) => {
        #[derive(clap::Args, Clone, Debug, Default, PartialEq)]
        pub struct Settings {
            $($(#[$help])* pub $name: Option<$type>,)*
        }

        impl Settings {
            /// Adds what the file has and the command line has not. A value in the file must be valid either way.
            pub(super) fn or_configured(self, config: &Config) -> Result<Self, Fault> {
                $(
                    let $name = config.$name.clone();
                    $(let $name = Amount::read(stringify!($name), $name.as_ref(), crate::units::$parser)?;)?
                )*
                Ok(Self { $($name: self.$name.or($name),)* })
            }

            pub(super) fn configure(&self, mut node: NodeBuilder) -> NodeBuilder {
                $(if let Some(value) = self.$name {
                    node = $set(node, value);
                })*
                node
            }
        }

        /// Declares `Config` with these keys, and the given ones. Serde cannot name the line of a flattened key.
        macro_rules! with_settings {
            ($fields:tt) => { $crate::node::config::config! { $fields $($name: $key,)* } };
        }
        pub(super) use with_settings;
    };
}

settings! {
    /// Newest state format that the node supports [default: that of this version]
    ///
    /// The cluster switches to a format when all members support it, and older versions cannot go back. Hold one member
    /// at the format of the previous version to be able to downgrade.
    #[arg(long, help_heading = CLUSTER, value_parser = whole::<u32>("format", u64::from(format::FIRST)..=u64::from(format::NEWEST)))]
    format_max: u32, in file u32 => NodeBuilder::newest_format;
    /// Election timeout in milliseconds, from 500 to 60000; randomized between one and two times this value [default:
    /// 1000]
    #[arg(long, help_heading = CLUSTER, value_parser = whole::<u64>("number of milliseconds", 0..=u64::MAX))]
    election_timeout_ms: u64, in file u64 => |node: NodeBuilder, ms| node.election_timeout(Duration::from_millis(ms));
    /// Applied log entries to keep for members that are behind; others get a snapshot [default: 20000]
    #[arg(long, help_heading = STORAGE, value_parser = whole::<u64>("number of entries", 1..=u64::MAX))]
    log_entries: u64, in file u64 => |node: NodeBuilder, entries| node.log_kept(Retention { entries, ..Retention::default() });
    /// Free disk space below which the node refuses puts and tasks [default: 256Mi]
    #[arg(long, help_heading = STORAGE, value_parser = bytes)]
    free_space_floor: u64, in file Amount as bytes => NodeBuilder::free_space_floor;
    /// Space for keys and their history, or none for no limit [default: 2Gi]
    ///
    /// Beyond it the alarm NOSPACE is raised and puts are refused. The leader's value counts: give it to all members,
    /// at each start.
    #[arg(long, help_heading = STORAGE, value_parser = quota)]
    keys_quota: u64, in file Amount as quota => NodeBuilder::keys_quota;
    /// Operations in a transaction that a client sends to this member, from 1 to 10000 [default: 128]
    #[arg(long, help_heading = STORAGE, value_parser = whole::<usize>("number of operations", 1..=TXN_OPERATIONS_CEILING as u64))]
    max_txn_ops: usize, in file usize => NodeBuilder::txn_operations_max;
    /// History of keys to keep: all, a number of revisions such as 10000, or a duration such as 24h [default: all]
    ///
    /// The leader's value counts: give it to all members, at each start. Without this option, a history that consists
    /// mostly of actors' saves and services' addresses is compacted before it fills the quota. That does not happen in a
    /// cluster that was founded before format 8.
    #[arg(long, help_heading = STORAGE, value_parser = history)]
    history: History, in file Amount as history => NodeBuilder::history;
    /// Time between progress notifications of an idle watch, at least 100ms [default: 10m]
    ///
    /// Only watches that ask for notifications get them. kubeadm sets it to 5s for kube-apiserver, whose watch caches
    /// need it.
    #[arg(long, help_heading = STORAGE, value_parser = span, value_name = "TIME")]
    watch_progress_notify_interval: Duration, in file Amount as span => NodeBuilder::watch_progress_interval;
}
