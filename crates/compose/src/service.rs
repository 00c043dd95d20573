//! Reads one service of a Compose file.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_jobs::units::{bytes, span_or_off};
use cairn_model::limits::{KILL_GRACE_MAX, SERVICE_TIME_MAX};
use cairn_model::rules::package::CAPABILITIES;
use jiff::SignedDuration;
use serde_json::{Map, Value, json};

use crate::document::INNER_VARIABLES;
use crate::fields::{Fields, text_of};
use crate::images::{Builder, Policy};
use crate::load::{self, Project, RENAMED_FROM, absolute, label};
use crate::mounts::{Declared, Mounted, Origin};
use crate::network;
use crate::omissions::Omissions;
use crate::variables::Variables;

/// Compose's defaults.
const STOP_GRACE: &str = "10s";
const CHECK_TIME: &str = "30s";
/// Of a service that runs once, with `restart: on-failure`. Docker has no limit, but `up` must end.
const RETRIES: u32 = 5;

/// A service, with the keys of its job.
#[derive(Clone)]
pub struct Service {
    /// As in the file.
    pub name: String,
    /// The name of its job, without the namespace.
    pub job: String,
    /// Keys of its job's file. Null stands for an absent one.
    pub keys: Value,
    /// Its `x-cairn`, whose keys override all others.
    pub extension: Map<String, Value>,
    /// By their paths in the container.
    pub mounts: BTreeMap<String, Mounted>,
    /// The services that start before it.
    pub dependencies: Vec<Dependency>,
    /// The arguments of the builder's `build`.
    pub build: Option<Vec<String>>,
    /// `always`, `never`, or `on-failure` with an optional limit; empty if its file says nothing.
    pub(crate) restart: String,
    /// Its `pull_policy`.
    pub pull_policy: Option<Policy>,
    pub(crate) labels: BTreeMap<String, String>,
    /// The ports that its file names in `expose`.
    pub(crate) exposed: Vec<u16>,
    /// It runs at each `up`, and is no service of the cluster.
    pub runs_once: bool,
    /// The instance whose volume has each of its directories.
    pub owners: BTreeMap<String, String>,
    /// The services that have got its `backup`.
    pub backed_up_by: Vec<String>,
    /// The unset variables in its route and its backup.
    pub omissions: Omissions,
}

/// An entry of `depends_on` or `links`.
#[derive(Clone)]
pub struct Dependency {
    /// The name of the other service.
    pub service: String,
    pub(crate) must_complete: bool,
    /// The service is not deployed if the other fails.
    pub is_required: bool,
    /// The name that a link gives it.
    pub(crate) alias: Option<String>,
}

impl Dependency {
    /// Only an order: the service starts after the other, whatever becomes of that.
    pub fn optional(service: &str) -> Self {
        Self { service: service.into(), must_complete: false, is_required: false, alias: None }
    }
}

impl Service {
    pub(crate) fn take(
        name: String,
        mut fields: Fields<'_>,
        project: &Project,
        declared: &Declared,
        builder: Builder,
    ) -> Self {
        let service = &mut fields;
        let job = project.job_of(&name);
        if service.take(RENAMED_FROM).is_some_and(|it| it.as_str().is_none_or(|former| label(former).is_empty())) {
            service.error(RENAMED_FROM, "write the service's former name");
        }
        let platform = service.parsed("platform", "linux/amd64 or linux/arm64", |it| match it {
            "linux/amd64" | "linux/x86_64" => Some("linux/amd64"),
            "linux/arm64" | "linux/arm64/v8" | "linux/aarch64" => Some("linux/arm64"),
            "" => Some(""),
            _ => None,
        });
        let platform = platform.filter(|name| !name.is_empty());
        let mut image = service.text("image");
        let build = service.has("build").then(|| {
            let tag = format!("localhost/{job}:latest");
            let tags = [tag.clone()].into_iter().chain(image.replace(format!("{}{tag}", builder.transport)));
            let options = tags.map(|tag| format!("--tag={tag}")).chain(platform.map(|it| format!("--platform={it}")));
            options.chain(take_build(service.table("build"), project)).collect()
        });
        if image.is_none() {
            service.error("image", "missing; a service needs image or build");
        }
        let exposed = service.list("expose");
        let exposed = exposed.iter().filter_map(|it| text_of(it)?.trim_end_matches("/tcp").parse().ok()).collect();
        let (network, ports) = network::take(&name, service);
        // `[""]` means none, too, and unlike an empty list is not left out of the file.
        let entrypoint =
            take_words(service, "entrypoint").map(|it| if it.is_empty() { vec![String::new()] } else { it });
        let mut keys = json!({
            "image": {
                "name": image,
                "platform": platform,
                "entrypoint": entrypoint,
                "user": service.text("user"),
                "init": service.flag("init").unwrap_or(false),
                "read_only": service.flag("read_only"),
                "drop_capabilities": take_capabilities(service),
            },
            "command": take_words(service, "command"),
            "dir": service.text("working_dir"),
            "env": take_environment(service, project),
            "network": network,
            "ports": ports,
            "health": take_health(service.table("healthcheck")),
            "kill_signal": service.text("stop_signal"),
            "kill_grace": take_time(service, "stop_grace_period", KILL_GRACE_MAX).unwrap_or(STOP_GRACE.into()),
        });
        let mut deploy = service.table("deploy");
        take_resources(service, deploy.table("resources"), &mut keys);
        let labels = [service.take("labels"), deploy.take("labels")];
        let labels = labels.iter().flatten().filter_map(Value::as_object).flatten();
        let labels =
            labels.map(|(name, value)| (name.to_ascii_lowercase(), text_of(value).unwrap_or_default())).collect();
        let restart = take_lifecycle(service, deploy, &mut keys);
        take_unsupported(service);
        Self {
            extension: service.table("x-cairn").take_all(),
            mounts: declared.take_mounts(project.original_name(&name), service, project),
            dependencies: take_dependencies(service),
            omissions: project.omissions.get(&name).cloned().unwrap_or_default(),
            name,
            job,
            keys,
            build,
            restart,
            labels,
            exposed,
            pull_policy: service.parsed("pull_policy", Policy::EXPECTED, |text| text.parse().ok()),
            runs_once: false,
            owners: BTreeMap::new(),
            backed_up_by: Vec::new(),
        }
    }

    /// The names of its volumes' directories.
    pub fn volumes(&self) -> impl Iterator<Item = &String> {
        self.origins().map(|(name, _)| name)
    }

    /// Each of those directories, with the place of its data under Docker.
    pub fn origins(&self) -> impl Iterator<Item = (&String, &Origin)> {
        self.mounts
            .values()
            .filter_map(|it| if let Mounted::Volume { name, origin, .. } = it { Some((name, origin)) } else { None })
    }

    /// A key of its job's file.
    pub fn key(&self, key: &str) -> &Value {
        self.extension.get(key).unwrap_or(&self.keys[key])
    }

    /// Such as `shop-web/0`.
    pub fn first_instance(&self) -> String {
        format!("{}/0", self.job)
    }

    /// Whether it runs on every worker.
    pub fn is_global(&self) -> bool {
        self.key("count") == "all"
    }

    /// Whether it mounts a path of its worker.
    pub fn has_host_path(&self) -> bool {
        self.mounts.values().any(|mounted| matches!(mounted, Mounted::Host { .. }))
    }

    /// Sets a key of the job's file, whatever `x-cairn` says.
    pub fn set(&mut self, key: &str, value: Value) {
        self.extension.remove(key);
        self.keys[key] = value;
    }

    /// Sets a key in a table of the job's file, whatever `x-cairn` says.
    pub fn set_within(&mut self, table: &str, key: &str, value: Value) {
        if let Some(Value::Object(extension)) = self.extension.get_mut(table) {
            extension.remove(key);
        }
        self.keys[table][key] = value;
    }
}

/// Takes a list of words, or a text that is split as a shell would.
fn take_words(fields: &mut Fields<'_>, key: &str) -> Option<Vec<String>> {
    match fields.is_text(key) {
        // Compose knows no comments there, and no argument can have a zero byte.
        true => fields.parsed(key, "words whose quotes are closed", |text| {
            Some(shlex::split(&text.replace('#', "\0"))?.iter().map(|word| word.replace('\0', "#")).collect())
        }),
        false => fields.has(key).then(|| fields.texts(key)),
    }
}

/// Takes a duration, and shortens it to `max`; `None` for zero, too.
fn take_time(fields: &mut Fields<'_>, key: &str, max: Duration) -> Option<String> {
    let parse = |text: &str| span_or_off(text).ok().or_else(|| text.parse::<SignedDuration>().ok()?.try_into().ok());
    let time = fields.parsed(key, "a duration such as 30s or 1m30s", parse)?;
    if time > max {
        fields.warn(key, format_args!("shortened to {max:?}, which is the limit"));
    }
    match time.min(max).as_millis() {
        0 => None,
        millis if millis % 1_000 == 0 => Some(format!("{}s", millis / 1_000)),
        millis => Some(format!("{millis}ms")),
    }
}

/// Takes variables. One without a value has that of the command's environment, if any.
fn take_variables(mut fields: Fields<'_>, project: &Project) -> Vec<(String, Option<String>)> {
    let all = fields.take_all();
    all.iter()
        .filter(|(_, it)| it.is_array() || it.is_object())
        .for_each(|(name, _)| fields.error(name, "write a text"));
    all.iter().map(|(name, it)| (name.clone(), text_of(it).or(project.variables.values.get(name).cloned()))).collect()
}

fn take_environment(service: &mut Fields<'_>, project: &Project) -> Value {
    let written = take_variables(service.table("environment"), project);
    // An environment file can refer to these.
    let known = written.iter().filter(|_| !project.is_read_as_released);
    let mut found = BTreeMap::from_iter(known.filter_map(|(name, value)| Some((name.clone(), value.clone()?))));
    for mut file in service.entries("env_file", |path| json!({ "path": path })) {
        let path = project.dir.join(file.text("path").unwrap_or_default());
        let is_raw = file.parsed("format", "raw", |it| (it == "raw").then_some(())).is_some();
        if file.flag("required") != Some(false) || project.checkout.exists(&path) {
            let text = load::read(&*project.checkout, &path).map_err(|error| error.to_string());
            let mut variables = Variables { values: project.variables.values.clone(), ..Variables::default() };
            let inner = take_variables(file.table(INNER_VARIABLES), project).into_iter();
            variables.values.extend(inner.filter_map(|(name, value)| Some((name, value?))));
            if let Err(why) = text.and_then(|text| variables.read_file(&text, is_raw, &mut found)) {
                file.error("path", format_args!("{}: {why}", path.display()));
            }
            project.variables.unset.borrow_mut().append(&mut variables.unset.take());
        }
    }
    let all = found.into_iter().map(|(name, value)| (name, Some(value))).chain(written);
    all.map(|(name, value)| (name, value.as_deref().map(as_text))).collect()
}

/// A variable's value in which a job's file finds no placeholder.
pub fn as_text(value: &str) -> String {
    value.replace("{key:", "\\{key:").replace("{secret:", "\\{secret:")
}

fn take_build(mut build: Fields<'_>, project: &Project) -> Vec<String> {
    let context = build.text("context").unwrap_or(".".into());
    let is_remote = context.contains("://") || context.starts_with("git@");
    let local = absolute(&project.dir.join(&context));
    if !is_remote && !project.checkout.is_dir(&local) {
        build.error("context", format_args!("{} is no directory", local.display()));
    }
    let mut arguments = Vec::new();
    let file = build.text("dockerfile").map(|it| if is_remote { it.into() } else { local.join(it) });
    arguments.extend(file.map(|path| format!("--file={}", path.display())));
    for (key, option) in [
        ("target", "target"),
        ("network", "network"),
        ("cache_from", "cache-from"),
        ("cache_to", "cache-to"),
        ("ssh", "ssh"),
        ("tags", "tag"),
        ("shm_size", "shm-size"),
    ] {
        arguments.extend(build.texts(key).iter().map(|value| format!("--{option}={value}")));
    }
    for (key, option) in [("no_cache", "--no-cache"), ("pull", "--pull")] {
        arguments.extend((build.flag(key) == Some(true)).then(|| option.into()));
    }
    let variables = take_variables(build.table("args"), project).into_iter();
    arguments.extend(variables.filter_map(|(name, value)| Some(format!("--build-arg={name}={}", value?))));
    build.ignore("labels platforms provenance sbom ulimits isolation", "the builder does not get it");
    build.refuse(
        "additional_contexts dockerfile_inline entitlements extra_hosts privileged secrets",
        "build the image yourself, and name it as image",
    );
    arguments.push(if is_remote { context } else { local.display().to_string() });
    arguments
}

/// Returns the default capabilities that the service lacks.
fn take_capabilities(service: &mut Fields<'_>) -> Vec<&'static str> {
    let [added, dropped] = ["cap_add", "cap_drop"].map(|key| {
        Vec::from_iter(
            service.texts(key).iter().map(|it| it.to_ascii_uppercase().trim_start_matches("CAP_").to_owned()),
        )
    });
    let held = CAPABILITIES.map(|(name, _)| name);
    for name in added.iter().filter(|it| !held.contains(&it.as_str())) {
        match &**name {
            "SYS_NICE" | "IPC_LOCK" | "SYS_RESOURCE" | "SYS_PTRACE" | "MKNOD" => {
                service.warn("cap_add", format_args!("{name} is not granted"))
            }
            _ => service
                .error("cap_add", format_args!("{name} is not supported; a container has at most {}", held.join(", "))),
        }
    }
    held.into_iter()
        .filter(|name| dropped.iter().any(|it| it == name || it == "ALL") && added.iter().all(|it| it != name))
        .collect()
}

fn take_health(mut check: Fields<'_>) -> Value {
    // Docker restarts no container for its health.
    let mut health = json!({ "restart_after": "off", "retries": check.number("retries") });
    check.ignore("start_interval", "a starting instance is checked at least every 2s");
    for key in ["interval", "timeout", "start_period"] {
        health[key] = take_time(&mut check, key, SERVICE_TIME_MAX).into();
    }
    let mut test = Vec::from_iter(check.is_text("test").then(|| "CMD-SHELL".to_owned()));
    test.extend(check.texts("test"));
    match test.split_first().map(|(kind, words)| (kind.as_str(), words)) {
        _ if check.flag("disable") == Some(true) => return Value::Null,
        Some(("NONE", _)) => return Value::Null,
        Some(("CMD", words @ [_, ..])) => health["exec"] = words.into(),
        Some(("CMD-SHELL", words @ [_, ..])) => {
            health["exec"] = [&["/bin/sh".into(), "-c".into()], words].concat().into()
        }
        Some(_) => check.error("test", "write NONE, or CMD or CMD-SHELL and a command"),
        None => (health["image"], health["optional"]) = (true.into(), true.into()),
    }
    for key in ["interval", "timeout"].into_iter().filter(|_| !test.is_empty()) {
        health[key] = health[key].as_str().unwrap_or(CHECK_TIME).into();
    }
    health
}

fn take_resources(service: &mut Fields<'_>, mut resources: Fields<'_>, keys: &mut Value) {
    // Docker's units are binary.
    let size = |fields: &mut Fields<'_>, key| {
        fields.parsed(key, "a size such as 512m or 1.5g", |text| {
            let text = text.to_ascii_uppercase().replace(' ', "").trim_end_matches(['B', 'I']).to_owned();
            let text = if text.ends_with(char::is_alphabetic) { text + "i" } else { text };
            Some((bytes(&text).ok()? > 0).then_some(text))
        })?
    };
    // 0 and -1 mean no limit.
    let cpus = |fields: &mut Fields<'_>| {
        fields.parsed("cpus", "a number", |it| it.parse::<f64>().ok()).filter(|it| *it > 0.0).map(|it| it.to_string())
    };
    let count = |fields: &mut Fields<'_>, key| {
        fields.parsed(key, "a whole number", |it| it.parse::<i32>().ok()).filter(|it| *it > 0)
    };
    let (mut limits, mut reservations) = (resources.table("limits"), resources.table("reservations"));
    keys["cpu"] = cpus(&mut reservations).into();
    keys["cpu_max"] = cpus(&mut limits).or(cpus(service)).into();
    keys["memory"] = size(&mut reservations, "memory").or(size(service, "mem_reservation")).into();
    keys["memory_max"] = size(&mut limits, "memory").or(size(service, "mem_limit")).into();
    keys["pids_max"] = count(&mut limits, "pids").or(count(service, "pids_limit")).into();
    reservations.refuse("devices generic_resources", "a container gets no devices");
}

/// Takes the count, the updates and the restarts. Returns [`Service::restart`].
fn take_lifecycle(service: &mut Fields<'_>, mut deploy: Fields<'_>, keys: &mut Value) -> String {
    keys["count"] = deploy.number("replicas").or(service.number("scale")).into();
    if deploy
        .parsed("mode", "replicated or global", |it| ["replicated", "global"].contains(&it).then_some(it == "global"))
        == Some(true)
    {
        keys["count"] = "all".into();
    }
    let mut update = deploy.table("update_config");
    let parallel = update
        .number("parallelism")
        .map(|it| if it == 0 { keys["count"].as_u64().unwrap_or(1).max(1) } else { it.into() });
    keys["update"] =
        json!({ "parallel": parallel, "min_healthy": take_time(&mut update, "monitor", SERVICE_TIME_MAX) });
    let order = update.parsed("order", "start-first or stop-first", |it| {
        ["start-first", "stop-first"].into_iter().find(|one| *one == it)
    });
    keys["exclusive"] = (order == Some("stop-first")).then_some(true).into();
    keys["update"]["stop_first"] = (order == Some("start-first")).then_some(false).into();
    update.ignore("delay failure_action max_failure_ratio", "write a job's key update under x-cairn");
    deploy.ignore("rollback_config", "write a job's key update under x-cairn");
    deploy.ignore("placement endpoint_mode", "for placement, write a job's keys under x-cairn");
    let mut policy = deploy.table("restart_policy");
    policy.ignore("delay max_attempts window", "an instance is restarted with a backoff of up to a minute");
    let known = |text: &str| match text.split(':').next()? {
        "no" | "false" | "none" => Some("never".to_owned()),
        "always" | "unless-stopped" | "any" => Some("always".into()),
        "on-failure" | "" => Some(text.into()),
        _ => None,
    };
    let restart = service.parsed("restart", "no, always, on-failure or unless-stopped", known);
    let restart = policy.parsed("condition", "none, on-failure or any", known).or(restart).unwrap_or_default();
    keys["retries"] =
        restart.strip_prefix("on-failure").map(|rest| rest.trim_start_matches(':').parse().unwrap_or(RETRIES)).into();
    restart
}

fn take_dependencies(service: &mut Fields<'_>) -> Vec<Dependency> {
    const CONDITIONS: [&str; 3] = ["service_started", "service_healthy", "service_completed_successfully"];
    let mut all = Vec::new();
    for (name, mut fields) in service.tables("depends_on") {
        let condition =
            fields.parsed("condition", &CONDITIONS.join(" or "), |it| CONDITIONS.into_iter().find(|one| *one == it));
        fields.ignore("restart", "a service keeps its address through an update");
        let (must_complete, is_required) = (condition == Some(CONDITIONS[2]), fields.flag("required").unwrap_or(true));
        all.push(Dependency { service: name, must_complete, is_required, alias: None });
    }
    for link in service.texts("links") {
        let (name, alias) = link.split_once(':').map_or((&*link, None), |(name, alias)| (name, Some(alias.into())));
        all.push(Dependency { service: name.into(), must_complete: false, is_required: true, alias });
    }
    all
}

fn take_unsupported(service: &mut Fields<'_>) {
    service.ignore("label_file annotations", "jobs have no labels");
    service.ignore("logging attach", "see the output with cairn compose logs");
    service.ignore("stdin_open tty", "for a terminal, use cairn compose exec");
    service.ignore("pull_refresh_after", "write a pull_policy such as every_12h");
    service.ignore("develop", "each up builds");
    service.ignore("shm_size", "/dev/shm can take half of the worker's memory");
    service.ignore("security_opt", "every container has Cairn's own seccomp filter");
    service.ignore("group_add", "a user has the groups that the image gives it");
    service.ignore(
        "ulimits sysctls blkio_config cgroup_parent cpu_count cpu_percent cpu_period cpu_quota cpu_rt_period cpu_rt_runtime \
         cpu_shares cpuset mem_swappiness memswap_limit oom_kill_disable oom_score_adj storage_opt",
        "the worker's defaults apply",
    );
    service.refuse(
        "privileged devices device_cgroup_rules gpus pid ipc uts cgroup userns_mode runtime isolation credential_spec use_api_socket",
        "a container runs under runc, without access to its worker",
    );
    service.refuse("volumes_from", "name the volumes in both services");
    service.refuse("post_start pre_stop provider models", "a job has nothing like it");
}
