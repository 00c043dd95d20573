//! Who may deploy what. A deployer hands a task nothing that it could not get itself: no key, role or address. The
//! exceptions are the secrets of its namespace, which only tasks can get, and the roles that root has made assignable there.

use cairn_model::error::Reject;
use cairn_model::ids::TaskId;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::control_job::Verb;
use cairn_model::proto::v1::health_check::Way;
use cairn_model::proto::v1::{
    Head, JobSpec, Namespace, NamespacePermission, Package, TaskOptions, TaskSpec, change_routes, change_secret,
};
use cairn_model::rules::auth::Rights;
use cairn_model::rules::kv::prefix_end;
use cairn_model::rules::namespace::{self, DEFAULT, PROCESS};
use cairn_model::rules::{backup, deploy};
use cairn_model::table::Read;

use super::{blobs, not_found, quota, store};
use crate::error::{ApplyError, invalid};
use crate::rows::auth::Auth;
use crate::rows::{calendar, job, publish, task, vm, volume, workflow};
use crate::wording::frozen;

/// A caller, and the state that it deploys into.
pub struct Deployer<'a, R> {
    /// The tables that the permission checks read.
    pub rows: &'a R,
    /// The cluster's users and roles.
    pub auth: &'a Auth,
    /// The caller's permissions.
    pub rights: Rights<'a>,
    /// The head that belongs to the rows.
    pub head: &'a Head,
}

impl<R: Read> Deployer<'_, R> {
    /// What a caller that may only view learns about a job: all checks of its namespace, as a deployer with all other
    /// permissions would meet them.
    pub fn preview(&self, spec: &JobSpec) -> Result<(), ApplyError> {
        let within = namespace::of(&spec.name);
        for options in spec.steps.iter().flat_map(|step| &step.options) {
            self.may_see_neighbours(within, options)?;
        }
        // A viewer does not learn which roles exist.
        let mut spec = spec.clone();
        spec.steps.iter_mut().flat_map(|step| &mut step.options).for_each(|options| options.role.clear());
        let put = cairn_model::proto::v1::PutJob { spec: Some(spec), ..Default::default() };
        Deployer { rights: Rights::All, ..*self }.check(&Kind::PutJob(put))
    }

    /// Where a task goes, or whether it waits, tells where the other job runs.
    fn may_see_neighbours(&self, within: &str, options: &TaskOptions) -> Result<(), ApplyError> {
        for rule in options.scheduling.iter().flat_map(|it| &it.affinities) {
            let job = namespace::qualify(within, &rule.job);
            self.rights
                .in_namespace(Some(namespace::of(&job)), NamespacePermission::View)
                .or_else(|_| invalid("affinity", frozen::access::may_not_view_job(&job)))?;
        }
        Ok(())
    }

    /// Checks a command on jobs, tasks, secrets or volumes against the caller's permissions, and against the policy and the
    /// quota of its namespace. Other commands pass.
    pub fn check(&self, kind: &Kind) -> Result<(), ApplyError> {
        match kind {
            Kind::PutJob(put) => self.job(&put.spec.clone().unwrap_or_default()),
            Kind::SubmitTask(submit) => self.task(submit.spec.as_ref(), None, "", 0),
            Kind::SubmitWith(submit) => {
                self.task(submit.spec.as_ref(), submit.options.as_ref(), &submit.once, submit.input.len() as u64)
            }
            Kind::RevertJob(revert) => {
                self.may_deploy(Some(&revert.name))?;
                self.job(&job::revert_target(self.rows, revert)?.spec)
            }
            Kind::ChangeSecret(it) if it.verb() == change_secret::Verb::Reseal => Ok(self.rights.all()?),
            Kind::ChangeSecret(it) => self.namespace(&it.name).map(drop),
            Kind::ChangeRoutes(it) if !matches!(it.change, Some(change_routes::Change::Retry(_))) => {
                Ok(self.rights.all()?)
            }
            Kind::PutProject(put) => self.namespace(put.project.as_ref().map_or("", |it| &it.name)).map(drop),
            Kind::ChangeDeploy(request) => {
                self.namespace(&namespace::qualify(deploy::namespace_of(request), "deploy")).map(drop)
            }
            Kind::RunBackup(request) => self.backup(request),
            Kind::MaintainRepository(request) => self.namespace(&request.owner).map(drop),
            Kind::StopJob(stop) => self.may_deploy(Some(&stop.name)),
            Kind::OrderVolume(order) => self.may_deploy(Some(&order.job)),
            Kind::StopTask(stop) => self.may_deploy(task::find(self.rows, TaskId(stop.id))?.as_ref().map(task::name)),
            Kind::DeleteVolume(it) => self.may_deploy(volume::find(self.rows, &it.name)?.as_ref().map(|it| &*it.job)),
            Kind::ControlJob(control) => {
                self.may_deploy(Some(&control.name))?;
                // Only a trigger starts more than the job has counted for.
                if control.verb() == Verb::Trigger
                    && let Some(job) = job::find(self.rows, &control.name)?
                {
                    quota::check_trigger(self.head, self.rows, &self.namespace(&job.name)?, &job)?;
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Only a caller that deploys somewhere learns that a thing does not exist.
    fn may_deploy(&self, name: Option<&str>) -> Result<(), ApplyError> {
        Ok(self.rights.in_namespace(name.map(namespace::of), NamespacePermission::Deploy)?)
    }

    fn namespace(&self, name: &str) -> Result<Namespace, ApplyError> {
        self.may_deploy(Some(name))?;
        let name = namespace::of(name);
        Ok(super::find(self.rows, name)?.ok_or_else(|| not_found(name))?)
    }

    fn task(
        &self,
        spec: Option<&TaskSpec>,
        options: Option<&TaskOptions>,
        once: &str,
        input_bytes: u64,
    ) -> Result<(), ApplyError> {
        let spec = spec.cloned().unwrap_or_default();
        let namespace = self.namespace(&spec.name)?;
        self.options(&namespace, &spec, &options.cloned().unwrap_or_default())?;
        // The byte separates the namespace in the table of these keys.
        if once.contains('\0') && self.rights.all().is_err() {
            invalid("once", frozen::access::ZERO_BYTE.into())?;
        }
        if task::is_repeat(self.rows, &spec.name, once, calendar::retention_now(self.head))? {
            return Ok(());
        }
        store::check_task(self.rows, &namespace.name, input_bytes)?;
        let files: Vec<_> = options.into_iter().flat_map(TaskOptions::files).collect();
        blobs::check(self.head, self.rows, &namespace.name, &files)?;
        quota::check_task(self.head, self.rows, &namespace, &spec)
    }

    /// Only a policy that the caller brings is checked like a task. That of a job was checked when it was put.
    fn backup(&self, request: &cairn_model::proto::v1::RunBackup) -> Result<(), ApplyError> {
        let target = self.namespace(&request.owner)?;
        let namespace = self.namespace(backup::source(request))?;
        if let Some(policy) = &request.policy {
            let (task, options) = backup::process(policy, &request.run_as);
            self.options(&namespace, &task, &options)?;
        }
        if request.verb() != cairn_model::proto::v1::BackupVerb::Restore {
            return Ok(());
        }
        // Files can name commands, so only a caller who could deploy a job may give it other data than its own.
        if (request.policy.is_some() || backup::source(request) != request.owner)
            && let Some(job) = job::find(self.rows, backup::job_of(&request.owner))?
        {
            for step in job::version(self.rows, &job.name, job.version)?.unwrap_or_default().steps {
                self.options(&target, &step.task.unwrap_or_default(), &step.options.unwrap_or_default())?;
            }
        }
        store::check_volume(self.rows, &target.name)
    }

    fn job(&self, spec: &JobSpec) -> Result<(), ApplyError> {
        let namespace = self.namespace(&spec.name)?;
        for step in &spec.steps {
            match &step.workflow {
                Some(started) => {
                    let (start, end) = workflow::paths(&started.name);
                    let why = |_| invalid("workflow", frozen::access::may_not_start(&started.name));
                    self.rights.write(&start, &end).or_else(why)?;
                }
                None => {
                    let task = step.task.clone();
                    let options = step.options.clone();
                    self.options(&namespace, &task.unwrap_or_default(), &options.unwrap_or_default())?;
                }
            }
        }
        // The variables of restic can name commands, so it needs the permissions of any process.
        if let Some(policy) = &spec.backup {
            let (task, options) = backup::process(policy, backup::run_as(spec));
            self.options(&namespace, &task, &options)?;
        }
        // A router's rule can claim any host name.
        if let Some(prefix) = publish::router_prefix(spec) {
            let why = |_| invalid("publish", frozen::access::may_not_route(&prefix));
            self.rights.write(prefix.as_bytes(), &prefix_end(prefix.as_bytes())).or_else(why)?;
        }
        if publish::has_dns(spec) && spec.name != DEFAULT && super::find(self.rows, &spec.name)?.is_some() {
            invalid("publish", frozen::access::domain_of_namespace(&spec.name))?;
        }
        let before = job::find(self.rows, &spec.name)?;
        let adopted = vm::of(spec).map(|guest| &guest.volume).filter(|volume| !volume.is_empty());
        if let Some(volume) = adopted.filter(|volume| before.as_ref().is_none_or(|job| job.volume != **volume))
            && super::of_volume(volume) != namespace.name
            && self.rights.all().is_err()
        {
            invalid("vm.volume", frozen::access::foreign_volume(volume, &namespace.name))?;
        }
        store::check_job(self.rows, &namespace.name, before.as_ref(), spec)?;
        // A VM goes on naming its image, which does not count once the disk exists.
        let earlier = before.as_ref().map(|job| job::spec(self.rows, job)).transpose()?.unwrap_or_default();
        let image = vm::of(&earlier).and_then(cairn_model::rules::vm::origin);
        let files = spec.steps.iter().flat_map(|step| &step.options).flat_map(TaskOptions::files);
        blobs::check(
            self.head,
            self.rows,
            &namespace.name,
            &Vec::from_iter(files.filter(|file| Some(*file) != image)),
        )?;
        quota::check_job(self.head, self.rows, &namespace, before.as_ref(), spec)
    }

    fn options(&self, namespace: &Namespace, task: &TaskSpec, options: &TaskOptions) -> Result<(), ApplyError> {
        let role = &options.role;
        let mut grants = self.auth.role(role).into_iter().flat_map(|row| &row.namespaces);
        let is_assignable = grants.any(|grant| grant.namespace == namespace.name && grant.is_assignable());
        if !role.is_empty() && !self.rights.holds(role) && !is_assignable {
            return invalid("role", frozen::access::role_not_held(role));
        }
        if !role.is_empty() && !self.auth.has_role(role) {
            return Err(Reject::NotFound(frozen::noun::role(role)).into());
        }
        let secrets = options.secrets.iter().filter(|it| it.name.is_empty()).map(|secret| ("env", &secret.key));
        let inputs = options.templates.iter().flat_map(|it| it.keys.iter().chain(&it.optional_keys));
        for (field, key) in secrets.chain(inputs.map(|key| ("template", key))) {
            self.rights.read(key.as_bytes(), b"").or_else(|_| invalid(field, frozen::access::may_not_read_key(key)))?;
        }
        for service in options.templates.iter().flat_map(|template| &template.services) {
            let service = namespace::qualify(&namespace.name, service);
            let prefix = publish::prefix(&service);
            self.rights
                .in_namespace(Some(namespace::of(&service)), NamespacePermission::View)
                .or_else(|_| self.rights.read(prefix.as_bytes(), &prefix_end(prefix.as_bytes())))
                .or_else(|_| invalid("template", frozen::access::may_not_read_addresses(&service, &prefix)))?;
        }
        self.may_see_neighbours(&namespace.name, options)?;
        let is_root = self.rights.all().is_ok();
        // The node itself runs the emulator, to find out what that supports.
        if options.guest.as_ref().is_some_and(|guest| task.command != [guest.hypervisor()]) && !is_root {
            return invalid("command", frozen::access::EMULATOR_NEEDS_ROOT.into());
        }
        if is_root && namespace.name == DEFAULT { Ok(()) } else { check_policy(namespace, options) }
    }
}

fn check_policy(namespace: &Namespace, options: &TaskOptions) -> Result<(), ApplyError> {
    let refuse = |field: &str, what: String, list: &[String]| {
        let allowed = if list.is_empty() { "none".into() } else { list.join(", ") };
        invalid(field, frozen::access::not_allowed(&what, &namespace.name, &allowed))
    };
    let priority = options.scheduling.as_ref().map_or(0, |it| it.priority);
    if priority > namespace.priority_max.cast_signed() {
        return invalid(
            "priority",
            frozen::access::priority_too_high(priority, &namespace.name, namespace.priority_max),
        );
    }
    let lacks = |driver: &str| !namespace.drivers.iter().any(|allowed| allowed == driver);
    let packaged = options.package.as_ref().and_then(Package::driver);
    let driver = packaged.unwrap_or(options.guest.as_ref().map_or(PROCESS, |guest| guest.driver_name()));
    if lacks(driver) {
        return refuse("driver", driver.into(), &namespace.drivers);
    }
    // Both reach the worker as a process does.
    let has_exec_check = matches!(options.health.as_ref().and_then(|check| check.way.as_ref()), Some(Way::Exec(_)));
    let has_exec_check = has_exec_check && options.image().is_none();
    if lacks(PROCESS) && (has_exec_check || options.guest.as_ref().is_some_and(|guest| guest.loopback)) {
        return refuse("driver", frozen::access::needs_process_driver(PROCESS), &namespace.drivers);
    }
    if options.run_as.is_empty() || namespace.users.contains(&options.run_as) {
        Ok(())
    } else {
        refuse("run_as", format!("{:?}", options.run_as), &namespace.users)
    }
}
