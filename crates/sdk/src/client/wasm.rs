//! WebAssembly applications: services whose program is a `wasi:http` component.

use std::time::Duration;

use bytes::Bytes;
use cairn_model::error::Reject;
use cairn_model::limits::{FILE_PIECE_BYTES, UPDATE_FAILURES};
use cairn_model::proto::v1::Task;
use cairn_model::proto::v1::health_check::Way;
use cairn_model::proto::v1::{
    File, GetJobReply, HealthCheck, JobSpec, JobStep, Port, PutJob, Resources, Service, TaskOptions, TaskSpec, Wasm,
};
use cairn_model::rules::package::{NOT_WASM, WASM_MAGIC, wasm_kill_grace_ms};
use cairn_model::rules::{job, service, task};
use cairn_model::transfer::hex;
use ring::digest::{SHA256, digest};

use super::{Client, ClientError};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// What a new application reserves for each instance.
const RESOURCES: Resources = Resources { cpu_milli: 100, memory_bytes: 64 << 20, disk_bytes: 0 };

/// The program of a job that is a WebAssembly application.
pub fn program_of(spec: &JobSpec) -> Option<&Wasm> {
    spec.service.as_ref().and(spec.steps.first()?.options.as_ref()?.wasm())
}

fn conflict(text: String) -> ClientError {
    ClientError::Rejected(Reject::Conflict(text))
}

impl Client {
    /// Uploads a `wasi:http` component and runs it as the service `name`. Returns the job's version once it is healthy,
    /// or at once if it has canaries, which wait for promotion.
    ///
    /// A new application has one instance with a free port named `http`, which is published under `/services/NAME/`. An
    /// upgrade keeps all settings of the job, and stops an instance only when its successor is healthy.
    ///
    /// The call waits for as long as no worker has room. Dropping the future does not stop the update.
    ///
    /// # Errors
    /// See [`ClientError`]. `Invalid` if `bytes` is no WebAssembly. A conflict if the job is of another kind, if no worker
    /// can run it, or if it does not get healthy; the version before it then keeps running.
    pub async fn deploy_wasm_application(&self, name: &str, bytes: impl Into<Bytes>) -> Result<u64, ClientError> {
        let bytes: Bytes = bytes.into();
        if !bytes.starts_with(WASM_MAGIC) {
            return Err(ClientError::Invalid(format!("the program of {name}: {NOT_WASM}")));
        }
        let file =
            File { hash: hex(digest(&SHA256, &bytes).as_ref()), bytes: bytes.len() as u64, name: "app.wasm".into() };
        let (spec, replaces) = self.wasm_application(name, file.clone()).await?;
        job::check_put(&PutJob { spec: Some(spec.clone()), ..Default::default() }).map_err(ClientError::Rejected)?;
        if let Some(it) = self.plan_job(spec.clone()).await?.unplaceable.iter().find(|it| it.is_permanent) {
            return Err(conflict(format!("no worker can run {name}: {}", it.why)));
        }
        if !self.has_file(&file.hash).await? {
            let pieces = || {
                let (bytes, len) = (bytes.clone(), bytes.len());
                (0..len).step_by(FILE_PIECE_BYTES).map(move |at| Ok(bytes.slice(at..len.min(at + FILE_PIECE_BYTES))))
            };
            self.send_file(&file, pieces).await?;
        }
        let version = self.put_job(spec, Some(replaces)).await?.version;
        loop {
            let unknown =
                |error| ClientError::Unknown(format!("version {version} of {name} is submitted, but: {error}"));
            match outcome(&self.get_job(name).await.map_err(unknown)?, version) {
                Some(outcome) => return outcome.map(|()| version).map_err(|why| conflict(format!("{name}: {why}"))),
                None => self.pause(POLL_INTERVAL).await,
            }
        }
    }

    /// The specification of an application with this program, and the version that it replaces.
    #[doc(hidden)]
    pub async fn wasm_application(&self, name: &str, file: File) -> Result<(JobSpec, u64), ClientError> {
        let newest = self.get_job(name).await?.versions.pop().unwrap_or_default();
        let mut spec = match newest.spec {
            Some(spec) if program_of(&spec).is_some() => spec,
            Some(_) => return Err(conflict(format!("job {name} exists, and is no WebAssembly service"))),
            None => new_application(self.qualified(name)),
        };
        let JobStep { task, options, .. } = &mut spec.steps[0];
        let command = &mut task.get_or_insert_default().command;
        command.splice(..command.len().min(1), [file.name.clone()]);
        options.get_or_insert_default().package.get_or_insert_default().wasm.get_or_insert_default().file = Some(file);
        Ok((spec, newest.version))
    }
}

fn new_application(name: String) -> JobSpec {
    let options = TaskOptions {
        ports: vec![Port { name: "http".into(), number: 0 }],
        // The runner listens only after it has instantiated the component, and no path need exist.
        health: Some(HealthCheck { way: Some(Way::Tcp(true)), ..HealthCheck::default() }),
        ..TaskOptions::default()
    };
    let task = TaskSpec { resources: Some(RESOURCES), kill_grace_ms: wasm_kill_grace_ms(None), ..TaskSpec::default() };
    let steps = vec![JobStep { task: Some(task), options: Some(options), ..JobStep::default() }];
    JobSpec { name, steps, service: Some(Service { count: 1, ..Service::default() }), ..JobSpec::default() }
}

/// How the deployment of a version has ended; `None` while it is under way.
fn outcome(reply: &GetJobReply, version: u64) -> Option<Result<(), String>> {
    let (Some(job), Some(newest)) = (&reply.job, reply.versions.last()) else {
        return Some(Err("it was removed".into()));
    };
    let is_held = newest.spec.as_ref().is_some_and(|spec| service::awaits_promotion(job, spec));
    let is_own = |it: &&Task| it.instance.as_ref().is_some_and(|it| it.version == version);
    let mut own = reply.instances.iter().filter(is_own).filter(|it| !task::is_ended(it));
    match () {
        () if job.gone_back_from == version => Some(Err(newest.why.clone())),
        () if job.version != version => Some(Err(format!("version {} has replaced it", job.version))),
        () if job.good_version == version || is_held => Some(Ok(())),
        () if job.stopped || job.paused => Some(Err("it is stopped or paused".into())),
        // An update that fails is rolled back. A first version is retried for ever.
        () if job.good_version > 0 => None,
        () => {
            let exit =
                own.find(|it| it.failures >= UPDATE_FAILURES)?.attempts.iter().rev().find_map(|it| it.exit.clone());
            Some(Err(format!("it keeps failing, and is still being retried: {}", exit.unwrap_or_default().message)))
        }
    }
}
