//! What each kind of problem usually costs, and what to do about it. A rule that knows more replaces either.

use super::{Impact, Kind};

pub(super) struct Advice {
    pub(super) impact: Impact,
    /// What users lose.
    pub(super) effect: &'static str,
    /// `NAME` stands for the name of the problem's subject.
    pub(super) remedy: &'static str,
}

pub(super) fn of(kind: Kind) -> Advice {
    let (impact, effect, remedy) = match kind {
        Kind::NoLeader => (
            Impact::Outage,
            "Nothing can be written, deployed or moved. Running services go on.",
            "Start the servers that are down.",
        ),
        Kind::Alarm => (Impact::Outage, "Writes of keys are refused.", "See: cairn alarm list"),
        Kind::StatesDiffer => (
            Impact::DataAtRisk,
            "Members may give different answers.",
            "See docs/guides/recovery.md#a-member-that-differs",
        ),
        Kind::Damaged => (
            Impact::DataAtRisk,
            "Cairn leaves the damaged rows alone, so that work stands still.",
            "Save a backup, and then run as root: cairn cluster repair",
        ),
        Kind::DiskDamaged => (
            Impact::DataAtRisk,
            "The cluster has one intact copy of its state fewer.",
            "See docs/guides/recovery.md#a-damaged-disk",
        ),
        Kind::BlobMissing => (
            Impact::DataAtRisk,
            "Those jobs cannot start on a worker that lacks their files.",
            "Run them from their files again.",
        ),
        Kind::SealingKeyMissing => {
            (Impact::Degraded, "Tasks with secrets may not start.", "See docs/guides/runbooks.md#a-missing-sealing-key")
        }
        Kind::DiskShort => (Impact::Degraded, "New work may be refused there.", "Free space in its data directory."),
        Kind::QuotaNear => (Impact::NoneYet, "At the quota, writes are refused.", "Delete data, or raise the quota."),
        Kind::ExecutorWaits => {
            (Impact::NoneYet, "The new version's commands are refused.", "Start every server with the new program.")
        }
        Kind::MemberUnreachable => (Impact::Degraded, "The cluster survives one failure fewer.", "Start it."),
        Kind::MemberBehind => {
            (Impact::Degraded, "The cluster survives one failure fewer.", "Check its disk and its network.")
        }
        Kind::ClockSkew => (
            Impact::NoneYet,
            "Schedules, sleeps and signed calls may be off.",
            "Check the time synchronisation of the machines.",
        ),
        Kind::Overloaded => {
            (Impact::Degraded, "Writes are slow.", "Slow down the heaviest callers, which `cairn top` shows to root.")
        }
        Kind::CertificateExpires => (
            Impact::NoneYet,
            "Once it has expired, new connections fail.",
            "See docs/guides/runbooks.md#renew-a-certificate",
        ),
        Kind::TokenExpires => {
            (Impact::NoneYet, "Once it has expired, its users are refused.", "Create a new one: cairn token create")
        }
        Kind::LogsUnshipped => {
            (Impact::NoneYet, "The collector lacks recent output.", "Check --otlp-logs and the collector.")
        }
        Kind::WebhookFailing => (
            Impact::Degraded,
            "Nobody is told of problems.",
            "Repair the receiver, and the messages that wait are sent. To correct its URL: cairn webhook set URL",
        ),
        Kind::BackupStale => (
            Impact::DataAtRisk,
            "A restore of the cluster would lose more than planned.",
            "Correct that cause. Meanwhile: cairn snapshot save FILE",
        ),
        Kind::RestoreHeld => (Impact::Outage, "No job starts.", "See: cairn restore status"),
        Kind::WorkerOffline => (Impact::Degraded, "It gets no tasks.", "Start it."),
        Kind::PathBroken => {
            (Impact::Degraded, "Some instances cannot be reached.", "See docs/reference/networks.md#firewalls")
        }
        Kind::JobFailed => (
            Impact::WorkFailed,
            "Its work is not done.",
            "Read `cairn job logs NAME`, correct the cause, and run the job again.",
        ),
        Kind::JobStalled => (
            Impact::WorkStalled,
            "Its run does not end.",
            "Read `cairn job logs NAME`. To end the run: cairn job stop NAME",
        ),
        Kind::ServiceDegraded => (
            Impact::Degraded,
            "Fewer instances carry its load.",
            "Read `cairn job status NAME` and `cairn job logs NAME`.",
        ),
        Kind::ServiceFailing => (
            Impact::Degraded,
            "Requests fail whenever that instance ends.",
            "Read `cairn job logs NAME`. If an earlier release has worked: cairn job revert NAME",
        ),
        Kind::ServiceBlocked => (Impact::Degraded, "Its instances are not replaced.", "See: cairn job status NAME"),
        Kind::ServiceImpaired => (Impact::Degraded, "It may not work as it should.", "See: cairn job status NAME"),
        Kind::UpdateRolledBack => (
            Impact::NoneYet,
            "The version before serves in place of the new one.",
            "See why it has failed in `cairn events --job NAME`, and deploy a correction.",
        ),
        Kind::VolumeBackup => (
            Impact::DataAtRisk,
            "The loss of its worker would lose more than planned.",
            "Correct that cause. Then take a backup, or wait for the next scheduled one.",
        ),
        Kind::BackupRepository => (Impact::DataAtRisk, "A restore may fail.", "See docs/reference/repositories.md"),
        Kind::PortMoved => (
            Impact::Degraded,
            "Clients that know the former address do not reach it.",
            "See docs/reference/services.md#fixed-ports",
        ),
        Kind::RouteUnserved => (
            Impact::Outage,
            "Its site cannot be reached.",
            "See `cairn job status cairn-proxy:traefik`. If there is no proxy: cairn proxy enable",
        ),
        Kind::RouteCertificate => {
            (Impact::Degraded, "Without a valid certificate, browsers refuse the site.", "See: cairn route list")
        }
        Kind::DropUnconfirmed => {
            (Impact::DataAtRisk, "A site is gone, or a volume is not backed up.", "Deploy the complete files.")
        }
        Kind::TasksWait => {
            (Impact::WorkStalled, "That work does not start.", "Free what it waits for, or add a worker.")
        }
        Kind::RunsStuck => (
            Impact::WorkStalled,
            "Those runs do not go on.",
            "Deploy a correction, and then `cairn workflow retry` the run. This retries all, and resumes paused ones too: cairn workflow retry --all NAME",
        ),
        Kind::RunsWithoutHost => (Impact::WorkStalled, "Those runs do not go on.", "Start a program that serves NAME."),
        Kind::RunsWait => (Impact::WorkStalled, "Those runs are late.", "Add hosts, or raise their limits."),
        Kind::RunsBlocked => {
            (Impact::WorkStalled, "Those runs do not go on.", "Remove that obstacle, and they go on by themselves.")
        }
        Kind::RunsRetrying => (
            Impact::WorkStalled,
            "Those runs do not go on until a retry succeeds.",
            "Correct that cause. See: cairn workflow list NAME",
        ),
        Kind::RunsFailed => (
            Impact::WorkFailed,
            "Those runs have ended with an error.",
            "If the error is not expected, see: cairn workflow list NAME --state failed",
        ),
        Kind::ApplicationFailed => {
            (Impact::Degraded, "That node does not do the application's work.", "Read the output of that program.")
        }
        Kind::ActorNodeUnreachable => {
            (Impact::Degraded, "Its actors do not answer until they have moved.", "Check that program and its network.")
        }
        Kind::ActorsStuck => (Impact::WorkStalled, "Their messages wait.", "To end one: cairn actor kill ADDRESS"),
    };
    Advice { impact, effect, remedy }
}
