//! Keeps the fields of a later format from taking effect before that format begins, and older clients from losing them afterwards.

use cairn_model::error::Fault;
use cairn_model::proto::v1;
use cairn_model::proto::v1::command::Kind;
use cairn_model::rules::format::{
    ACTORS, BACKUP_GROUPS, BOUNDED, CALENDAR, CONTAINMENT, REPOSITORIES, ROLLOUTS, SECRETS, SWEPT_BY_BYTES,
};

use crate::apply::Apply;

/// Drops the fields of the formats that have not begun, as released members do. A released leader cannot refuse them: it
/// logs the bytes that a follower or a workflow host sends. The rule of a command then need not ask for the format.
pub(crate) fn drop_newer_fields(apply: &Apply<'_>, command: &mut v1::Command) {
    if !apply.has(REPOSITORIES) {
        drop_format_10(command);
    }
    if !apply.has(SECRETS) {
        drop_format_9(command);
    }
    if !apply.has(CONTAINMENT) {
        drop_format_8(command);
    }
    if !apply.has(ROLLOUTS) {
        drop_format_7(command);
        drop_early_formats(apply, command);
    }
}

/// Completes the put of an older client. This comes before all checks, which must see the whole job.
pub(crate) fn keep_newer_fields(apply: &Apply<'_>, command: &mut v1::Command) -> Result<(), Fault> {
    if apply.has(SECRETS)
        && let Some(Kind::PutJob(put)) = &mut command.kind
        && put.knows_format < apply.head.format.min(BACKUP_GROUPS)
        && let Some(replaced) = put.replaces
        && let Ok(spec) = cairn_model::rules::job::check_spec_in(apply.head.format, put.spec.as_ref())
        && let Some(stored) = crate::rows::job::version(&apply.rows, &spec.name, replaced)?
        && let Some(whole) = restore_fields(spec, stored, put.knows_format)
    {
        put.spec = Some(whole);
    }
    Ok(())
}

/// What an older client means by `spec`, if it has made that by reading `stored` and at most changing the count. Taken as it
/// is, the put would end the job's backups and routes.
fn restore_fields(spec: &v1::JobSpec, mut stored: v1::JobSpec, knows_format: u32) -> Option<v1::JobSpec> {
    if let Some((service, wanted)) = stored.service.as_mut().zip(spec.service.as_ref()) {
        service.count = wanted.count;
    }
    let [mut as_read, as_sent] = [&stored, spec].map(|spec| {
        let put = v1::PutJob { spec: Some(spec.clone()), ..Default::default() };
        v1::Command { kind: Some(Kind::PutJob(put)), ..Default::default() }
    });
    drop_format_10(&mut as_read);
    if knows_format < SECRETS {
        drop_format_9(&mut as_read);
    }
    (as_read == as_sent).then_some(stored)
}

fn drop_format_10(command: &mut v1::Command) {
    let of_options = |options: &mut v1::TaskOptions| {
        options.proxy.iter_mut().for_each(|proxy| proxy.has_raw_paths = false);
        // Users may not set this, but a refusal may name the size of the command.
        if let Some(it) = &mut options.backup {
            (it.expected, it.accepts_repository, it.maintenance, it.newest) = Default::default();
            (it.mode, it.shares, it.volumes, it.backups, it.companions) = Default::default();
        }
    };
    let of_secret =
        |it: &mut v1::ChangeSecret| it.certificate.iter_mut().for_each(|facts| facts.missing_issuer.clear());
    match &mut command.kind {
        Some(Kind::RunBackup(request)) => {
            request.accepts_repository = false;
            request.policy.iter_mut().for_each(|policy| policy.group.clear());
        }
        Some(Kind::SubmitWith(submit)) => submit.options.iter_mut().for_each(of_options),
        Some(Kind::PutJob(put)) => {
            put.skips_backup = false;
            put.port_homes.clear();
            let services = put.spec.iter_mut().flat_map(|spec| &mut spec.service);
            services.flat_map(|service| &mut service.routes).for_each(|route| route.has_raw_path = false);
            put.spec.iter_mut().flat_map(|spec| &mut spec.backup).for_each(|policy| policy.group.clear());
            let steps = put.spec.iter_mut().flat_map(|spec| &mut spec.steps);
            steps.flat_map(|step| &mut step.options).for_each(of_options);
        }
        Some(Kind::RevertJob(revert)) => revert.deploy.clear(),
        Some(Kind::ChangeSecret(change)) => of_secret(change),
        Some(Kind::PutOrder(put)) => put.secrets.iter_mut().for_each(of_secret),
        Some(Kind::KeepHost(keep)) => (keep.task, keep.called, keep.gives_back) = Default::default(),
        Some(Kind::ChangeRun(v1::ChangeRun { change: Some(v1::change_run::Change::Resume(it)), .. })) => {
            it.version = None;
        }
        Some(Kind::RecordRuns(request)) => {
            request.rooms.clear();
            for said in request.records.iter_mut().flat_map(|record| &mut record.kind) {
                match said {
                    v1::run_record::Kind::Release(it) => it.lacks_room = false,
                    v1::run_record::Kind::Sleep(it) => it.closes_signals = false,
                    v1::run_record::Kind::Progress(v1::AttemptProgress {
                        end: Some(v1::attempt_progress::End::Failed(failure)),
                        ..
                    }) => failure.crash = 0,
                    _ => {}
                }
            }
        }
        Some(Kind::PutProject(put)) => {
            put.deploy.clear();
            if let Some(project) = &mut put.project {
                project.checkpoints.clear();
                project.is_unsettled = false;
                project.is_half_restored = false;
                project.unconfirmed_drops.clear();
            }
        }
        _ => {}
    }
}

fn drop_format_9(command: &mut v1::Command) {
    let of_manifest = |manifest: &mut v1::Manifest| {
        manifest.first_name.clear();
        manifest.release = 0;
        manifest.imported.clear();
    };
    let of_options = |options: &mut v1::TaskOptions| {
        options.secrets.iter_mut().for_each(|secret| secret.name.clear());
        options.capture = None;
        options.backup = None;
        options.proxy = None;
        options.more_volumes.clear();
        options.package.iter_mut().flat_map(|package| &mut package.mounts).for_each(|mount| mount.host_path.clear());
        if let Some(network) = &mut options.network {
            network.reaches_unhealthy = false;
            network.numbered_from = None;
        }
        for mapping in options.network.iter_mut().flat_map(|network| &mut network.ports) {
            mapping.is_everywhere = false;
            mapping.has_ipv6 = false;
        }
        options.guest.iter_mut().flat_map(|guest| &mut guest.imported).for_each(of_manifest);
        for template in &mut options.templates {
            template.secrets.clear();
            template.optional_secrets.clear();
        }
    };
    command.receipt.clear();
    match &mut command.kind {
        Some(Kind::SubmitWith(submit)) => submit.options.iter_mut().for_each(of_options),
        Some(Kind::StopJob(stop)) => stop.deploy.clear(),
        Some(Kind::ChangeActors(v1::ChangeActors { change: Some(v1::change_actors::Change::Claims(all)), .. })) => {
            // No version knows this kind, so the command is refused.
            for claim in all.claims.iter_mut().filter(|claim| claim.kind() == v1::actor_claim::Kind::Reservation) {
                claim.kind = -1;
            }
        }
        Some(Kind::PutJob(v1::PutJob { spec: Some(spec), deploy, .. })) => {
            deploy.clear();
            spec.steps.iter_mut().flat_map(|step| &mut step.options).for_each(of_options);
            spec.backup = None;
            spec.acme = None;
            if let Some(service) = &mut spec.service {
                service.routes.clear();
                service.restart = 0;
                if let Some(update) = &mut service.update {
                    update.stops_first = false;
                    update.halts = false;
                }
            }
        }
        Some(Kind::ChangeInstances(change)) => {
            change.withhold.clear();
            change.offer.clear();
            if let Some(status) = &mut change.status {
                status.homes.clear();
                status.returns_to = 0;
            }
        }
        Some(Kind::ReportVolumes(report)) => {
            for volume in &mut report.volumes {
                volume.is_busy = false;
                volume.manifest.iter_mut().for_each(of_manifest);
            }
        }
        Some(Kind::RunExecutor(request)) => request.must_not_grow = false,
        _ => {}
    }
}

fn drop_format_8(command: &mut v1::Command) {
    use v1::change_access::Change::{CreateNamespace, CreateToken, UpdateNamespace};
    let of_options = |options: &mut v1::TaskOptions| {
        (options.disconnect_ms, options.volumes_of) = Default::default();
        (options.network, options.project) = Default::default();
        if let Some(check) = &mut options.health {
            check.retries = 0;
        }
        for mount in options.package.iter_mut().flat_map(|package| &mut package.mounts) {
            mount.is_read_only = None;
        }
        for it in options.package.iter_mut().flat_map(|package| &mut package.image) {
            (it.without_init, it.stop_signal, it.is_read_only, it.tmpfs, it.drop_capabilities) = Default::default();
        }
        for template in &mut options.templates {
            (template.owner, template.mode) = Default::default();
        }
    };
    match &mut command.kind {
        Some(Kind::SubmitWith(submit)) => submit.options.iter_mut().for_each(of_options),
        Some(Kind::PutJob(v1::PutJob { spec: Some(spec), .. })) => {
            spec.steps.iter_mut().flat_map(|step| &mut step.options).for_each(of_options);
            spec.images.clear();
            spec.folder.clear();
            let guests = spec.steps.iter_mut().flat_map(|step| &mut step.options).flat_map(|it| &mut it.guest);
            for manifest in guests.flat_map(|guest| &mut guest.imported) {
                manifest.owner.clear();
            }
            for update in spec.service.iter_mut().flat_map(|it| &mut it.update) {
                update.before_timeout_ms = 0;
            }
        }
        Some(Kind::ChangeNetwork(v1::ChangeNetwork { change: Some(v1::change_network::Change::Create(spec)) })) => {
            spec.is_for_containers = false
        }
        Some(Kind::ChangeTuples(it)) if cairn_model::rules::tuple::format(it) > ACTORS => it.change = None,
        Some(Kind::ChangeAccess(v1::ChangeAccess { change: Some(CreateToken(create)) })) => create.certifies = false,
        Some(Kind::KeepHost(keep)) => keep.has_large_limits = false,
        Some(Kind::ChangeRun(it)) => drop(
            it.change.take_if(|it| matches!(it, v1::change_run::Change::Pause(_) | v1::change_run::Change::Resume(_))),
        ),
        Some(Kind::ChangeDeployment(v1::ChangeDeployment {
            change: Some(v1::change_deployment::Change::Put(put)),
        })) => {
            put.force = true;
            if let Some(it) = &mut put.deployment {
                it.headers.clear();
            }
        }
        Some(Kind::RecordRuns(request)) => {
            for record in &mut request.records {
                if let Some(v1::run_record::Kind::Progress(it)) = &mut record.kind {
                    (it.needed, it.stack_trace) = Default::default();
                }
            }
        }
        Some(Kind::SetWorkerStatus(set)) => set.moves_volumes = false,
        Some(
            Kind::RegisterWorker(register) | Kind::RenewWorker(v1::RenewWorker { registered: Some(register), .. }),
        ) => {
            register.is_disk_full = false;
            register.is_disk_short = false;
        }
        Some(Kind::OrderVolume(request)) => request.order.iter_mut().for_each(|order| order.is_of_drain = false),
        Some(Kind::ReportVolumes(report)) => {
            report.volumes.iter_mut().flat_map(|it| &mut it.manifest).for_each(|manifest| manifest.owner.clear())
        }
        Some(Kind::ChangeAccess(v1::ChangeAccess { change: Some(CreateNamespace(row) | UpdateNamespace(row)) })) => {
            row.store_quota = None
        }
        _ => {}
    }
}

fn drop_format_7(command: &mut v1::Command) {
    match &mut command.kind {
        Some(Kind::ReportHealth(report)) => (report.templates, report.progress) = Default::default(),
        Some(Kind::RenewWorker(renew)) => renew.number = 0,
        Some(Kind::SetWorkerStatus(set)) => set.is_watched = false,
        Some(Kind::KeepHost(keep)) => keep.protocol = 0,
        Some(Kind::ChangeRun(change)) => change.trace.clear(),
        Some(Kind::RecordRuns(request)) => {
            for record in &mut request.records {
                record.deferred.clear();
                record.refused.clear();
            }
        }
        _ => {}
    }
}

/// Drops the fields of formats 3 to 6, each before its own format.
fn drop_early_formats(apply: &Apply<'_>, command: &mut v1::Command) {
    match &mut command.kind {
        Some(Kind::SweepVersions(sweep)) if !apply.has(SWEPT_BY_BYTES) => sweep.bytes_max = 0,
        Some(Kind::RenewWorker(renew)) if !apply.has(CALENDAR) => {
            renew.keep_ms = 0;
            if !apply.has(BOUNDED) {
                renew.registered = None;
            }
        }
        _ if apply.has(BOUNDED) => {}
        Some(Kind::OpenSession(open)) => open.id = 0,
        Some(Kind::ReportAttempt(report)) => report.epoch = 0,
        Some(Kind::RegisterWorker(register)) => register.life = 0,
        Some(Kind::SetWorkerStatus(set)) => set.life = 0,
        _ => {}
    }
}
