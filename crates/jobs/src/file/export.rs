//! Writes a stored specification as a job's file. Messages are taken apart without `..`, so that a new field cannot be
//! forgotten here.

use cairn_model::proto::v1::artifact::Kind;
use cairn_model::proto::v1::health_check::Way;
use cairn_model::proto::v1::template::OnChange;
use cairn_model::proto::v1::{
    Artifact, BackupPolicy, BackupRetention, Capture, ContainerNetwork, EnvVar, Guest, HealthCheck, Image, JobSpec,
    JobStep, Limits, Mount, Package, Port, Route, Service, TaskOptions, TaskSpec, Template, Update, Wasm,
};
use cairn_model::rules::namespace;
use cairn_model::rules::secret::{SECRET_OPEN, SECRET_OPEN_ESCAPED, has_secrets};
use toml::{Table, Value};

use super::vars::escape;
use super::{Detached, blob, placement, read_job};

/// The file of a specification. It names blobs in place of paths and URLs.
pub fn export(spec: &JobSpec) -> Table {
    let JobSpec { name, schedule, timezone, steps, skip_missed, overlap, service, images: _, folder: _, backup, acme } =
        spec.clone();
    let (within, name) = namespace::split(&name);
    let run = if service.is_some() {
        "always"
    } else if schedule.is_empty() {
        "once"
    } else {
        &schedule
    };
    let keys = keys()
        .set("name", name)
        .some("namespace", Some(within).filter(|it| *it != namespace::DEFAULT))
        .set("run", run)
        .set("timezone", timezone)
        .some("missed", skip_missed.then_some("skip"))
        .some("overlap", overlap.then_some("allow"))
        .and(service.map(of_service))
        .some(
            "acme",
            acme.map(|it| self::keys().set("email", it.email).set("directory", it.directory).set("ca", it.authorities)),
        )
        .some("backup", backup.map(of_backup));
    let mut keys = match &steps[..] {
        [only] if only.name.is_empty() => keys.and(Some(of_step(only.clone()))).set("name", name),
        _ => keys.set("step", Table::from_iter(steps.into_iter().map(|it| (it.name.clone(), of_step(it).into())))),
    };
    keys.0.iter_mut().for_each(|(_, value)| escape_all(value));
    keys.0
}

/// Whether the export reads back as the same specification. One from a program or an import may have no such file.
pub fn is_exact(spec: &JobSpec) -> bool {
    read_job(&export(spec).to_string(), &Detached::default(), &[], None).is_ok_and(|mut draft| {
        draft.qualify("").and(draft.pin_stored()).is_ok() && crate::change::is_same(&draft.spec, spec)
    })
}

fn escape_all(value: &mut Value) {
    match value {
        Value::String(text) => *text = escape(text),
        Value::Array(values) => values.iter_mut().for_each(escape_all),
        Value::Table(table) => table.iter_mut().for_each(|(_, value)| escape_all(value)),
        _ => {}
    }
}

struct Keys(Table);

fn keys() -> Keys {
    Keys(Table::new())
}

impl Keys {
    /// Sets a key, unless the value is empty, 0 or false.
    fn set<T: Into<Value> + Default + PartialEq>(self, key: &str, value: T) -> Self {
        self.some(key, Some(value).filter(|value| *value != T::default()))
    }

    fn some(mut self, key: &str, value: Option<impl Into<Value>>) -> Self {
        self.0.extend(value.map(|value| (key.into(), value.into())));
        self
    }

    /// Sets an amount, unless it is 0.
    fn amount(self, key: &str, amount: u64, text: fn(u64) -> String) -> Self {
        self.some(key, (amount > 0).then(|| text(amount)))
    }

    fn and(mut self, more: Option<Self>) -> Self {
        self.0.extend(more.into_iter().flat_map(|more| more.0));
        self
    }
}

impl From<Keys> for Value {
    fn from(keys: Keys) -> Self {
        keys.0.into()
    }
}

/// In the first unit that leaves no remainder.
fn exact(amount: u64, units: &[(&str, u64)]) -> String {
    let unit = units.iter().find(|(_, size)| amount > 0 && amount.is_multiple_of(*size));
    unit.map_or_else(|| amount.to_string(), |(name, size)| format!("{}{name}", amount / size))
}

fn time(millis: u64) -> String {
    exact(millis, &[("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)])
}

fn size(bytes: u64) -> String {
    exact(bytes, &[("Gi", 1 << 30), ("Mi", 1 << 20), ("M", 1_000_000), ("Ki", 1 << 10), ("k", 1_000)])
}

fn cpus(milli: u64) -> String {
    exact(milli, &[("", 1_000), ("m", 1)])
}

fn of_service(
    Service { count, spread, publish, rule, exclusive, update, on_all_workers, deployment, routes, restart }: Service,
) -> Keys {
    let Update { parallel, canary, min_healthy_ms, deadline_ms, before, before_timeout_ms, stops_first, halts } =
        update.unwrap_or_default();
    let update = keys()
        .set("parallel", parallel)
        .set("canary", canary)
        .set("stop_first", stops_first)
        .some("rollback", halts.then_some(false))
        .some("min_healthy", min_healthy_ms.map(time))
        .amount("deadline", deadline_ms, time)
        .set("before", before)
        .amount("before_timeout", before_timeout_ms, time);
    keys()
        .some("count", Some(if on_all_workers { Value::from("all") } else { count.into() }))
        .set("spread", spread)
        .set("publish", publish)
        .set("route", Vec::from_iter(routes.into_iter().map(of_route)))
        .set("rule", rule)
        .set("exclusive", exclusive)
        .some("restart", of_restart(restart))
        .set("deployment", deployment)
        .set("update", update.0)
}

fn of_restart(restart: i32) -> Option<&'static str> {
    use cairn_model::proto::v1::service::Restart;
    match Restart::try_from(restart).ok()? {
        Restart::Always => None,
        Restart::OnFailure => Some("on-failure"),
        Restart::Never => Some("never"),
    }
}

fn of_route(Route { hosts, path, port, is_plain, certificate, has_raw_path }: Route) -> Value {
    keys()
        .set("hosts", hosts)
        .set("path", path)
        .set("port", port)
        .some("tls", is_plain.then_some(false))
        .set("certificate", certificate)
        .set("raw_path", has_raw_path)
        .into()
}

fn of_step(JobStep { name: _, task, after, when_failed, options, workflow }: JobStep) -> Keys {
    let options = options.unwrap_or_default();
    keys()
        .set("after", after)
        .some("when", when_failed.then_some("failed"))
        .and(
            workflow
                .map(|it| keys().set("workflow", it.name).some("input", serde_json::from_str::<Value>(&it.input).ok())),
        )
        .and(task.map(|task| of_task(task, &options)))
        .and(Some(of_options(options)))
}

fn of_task(task: TaskSpec, options: &TaskOptions) -> Keys {
    let TaskSpec { name, command, env, resources, features, timeout_ms, retries, kill_grace_ms } = task;
    let reserved = resources.unwrap_or_default();
    keys()
        .set("name", name)
        .set("command", Vec::from_iter(command.into_iter().skip(options.wasm().is_some().into())))
        .set("cpu", cpus(reserved.cpu_milli))
        .set("memory", size(options.guest.as_ref().map_or(reserved.memory_bytes, |guest| guest.memory_bytes)))
        .amount("disk", reserved.disk_bytes, size)
        .set("features", features)
        .amount("timeout", timeout_ms, time)
        .set("retries", retries)
        .amount("kill_grace", kill_grace_ms, time)
        .set("env", of_env(env, options))
}

fn of_env(env: Vec<EnvVar>, options: &TaskOptions) -> Table {
    let escaped = |text: &str| text.replace(SECRET_OPEN, SECRET_OPEN_ESCAPED);
    let plain = env.into_iter().map(|it| (it.name, escaped(&it.value).replace("{key:", "\\{key:")));
    let secrets = options.secrets.iter().map(|it| {
        let text = match (it.text.is_empty(), has_secrets(options, &it.variable)) {
            (true, true) => format!("{{secret:{}}}", it.name),
            (true, false) => format!("{{key:{}}}", it.key),
            (false, true) => it.text.clone(),
            (false, false) => escaped(&it.text),
        };
        (it.variable.clone(), text)
    });
    Table::from_iter(plain.chain(secrets).map(|(name, value)| (name, value.into())))
}

fn of_backup(policy: BackupPolicy) -> Keys {
    let BackupPolicy {
        schedule,
        timezone,
        repository,
        keep,
        env,
        secrets,
        precedes_updates,
        freeze_limit_ms,
        timeout_ms,
        group,
    } = policy;
    let of_keep = |BackupRetention { last, hourly, daily, weekly, monthly, yearly }| {
        keys()
            .set("last", last)
            .set("hourly", hourly)
            .set("daily", daily)
            .set("weekly", weekly)
            .set("monthly", monthly)
            .set("yearly", yearly)
    };
    keys()
        .set("run", schedule)
        .set("timezone", timezone)
        .set("to", repository)
        .set("group", group)
        .some("before", precedes_updates.then_some("update"))
        .amount("freeze_limit", freeze_limit_ms, time)
        .amount("timeout", timeout_ms, time)
        .some("keep", keep.map(of_keep))
        .set("env", of_env(env, &TaskOptions { secrets, ..TaskOptions::default() }))
}

fn of_capture(Capture { freeze_limit_ms }: Capture) -> Value {
    if freeze_limit_ms == 0 { true.into() } else { time(freeze_limit_ms).into() }
}

fn of_options(options: TaskOptions) -> Keys {
    let ports: Vec<Value> = options.ports.iter().map(|port| of_port(port, &options)).collect();
    let TaskOptions {
        dir,
        run_as,
        no_rerun,
        is_read: _,
        has_input: _,
        secrets: _,
        ports: _,
        health,
        lasts: _,
        guest,
        limits,
        kill_signal,
        volumes,
        templates,
        role,
        package,
        scheduling,
        disconnect_ms,
        volumes_of,
        more_volumes,
        network,
        project,
        capture,
        backup: _,
        proxy,
    } = options;
    let Limits { memory_max, pids_max, cpu_max_milli } = limits.unwrap_or_default();
    keys()
        .set("kill_signal", kill_signal)
        .set("dir", dir)
        .set("run_as", run_as)
        .set("role", role)
        .set("project", project)
        .set("no_rerun", no_rerun)
        .amount("disconnect", disconnect_ms, time)
        .amount("memory_max", memory_max, size)
        .amount("cpu_max", cpu_max_milli, cpus)
        .set("pids_max", pids_max)
        .set("ports", ports)
        .set("volumes", volumes)
        .set("volumes_of", volumes_of)
        .set("more_volumes", Table::from_iter(more_volumes.into_iter().map(|it| (it.name, it.owner.into()))))
        .some("proxy", proxy.map(|it| keys().set("address", it.address).set("raw_paths", it.has_raw_paths)))
        .some("capture", capture.map(of_capture))
        .and(scheduling.and_then(|rules| Table::try_from(placement::json(&rules)).ok()).map(Keys))
        .some("network", network.map(of_network))
        .some("health", health.map(of_health))
        .and(package.map(of_package))
        .some("vm", guest.map(of_guest))
        .set("template", Table::from_iter(templates.into_iter().map(of_template)))
}

fn of_port(Port { name, number }: &Port, options: &TaskOptions) -> Value {
    let forward = options.guest.iter().flat_map(|guest| &guest.ports).find(|it| it.name == *name);
    let mapping = options.mapping(name).cloned().unwrap_or_default();
    let port = keys()
        .some(name, Some(*number))
        .some("guest", forward.map(|it| it.number))
        .set("container", mapping.container)
        .some("protocol", mapping.is_udp.then_some("udp"))
        .set("address", mapping.address)
        .set("everywhere", mapping.is_everywhere)
        .set("ipv6", mapping.has_ipv6);
    if *number == 0 && port.0.len() == 1 { name.as_str().into() } else { port.into() }
}

fn of_network(
    ContainerNetwork { aliases, hostname, hosts, ports: _, reaches_unhealthy, numbered_from }: ContainerNetwork,
) -> Value {
    let hosts =
        hosts.iter().filter_map(|host| host.split_once('=')).map(|(name, address)| (name.into(), address.into()));
    let network = keys()
        .set("aliases", aliases)
        .set("hostname", hostname)
        .set("hosts", Table::from_iter(hosts))
        .set("reach_unhealthy", reaches_unhealthy)
        .some("numbered_from", numbered_from);
    if network.0.is_empty() { true.into() } else { network.into() }
}

fn of_health(check: HealthCheck) -> Keys {
    let HealthCheck { port, way, interval_ms, timeout_ms, start_period_ms, restart_after_ms, retries } = check;
    let way = match way {
        Some(Way::Http(path)) => keys().set("http", path).set("port", port),
        Some(Way::Banner(text)) => keys().set("banner", text).set("port", port),
        Some(Way::Exec(program)) => keys().set("exec", program.command).set("port", port),
        Some(Way::Tcp(_)) | None => keys().some("tcp", Some(port)),
    };
    way.amount("interval", interval_ms, time)
        .amount("timeout", timeout_ms, time)
        .amount("start_period", start_period_ms, time)
        .some("restart_after", restart_after_ms.map(time))
        .set("retries", retries)
}

fn of_template(template: Template) -> (String, Value) {
    let ignores_changes = template.on_change() == OnChange::Nothing;
    let Template {
        name,
        text,
        on_change: _,
        signal,
        keys: _,
        optional_keys: _,
        services: _,
        secrets: _,
        optional_secrets: _,
        owner,
        mode,
    } = template;
    let template = keys()
        .some("text", Some(text))
        .set("on_change", if ignores_changes { "none".into() } else { signal })
        .set("owner", owner)
        .amount("mode", mode.into(), |mode| format!("{mode:o}"));
    (name, template.into())
}

fn of_package(Package { artifacts, image, wasm, mounts }: Package) -> Keys {
    let artifact = |it: Artifact| {
        keys()
            .set("name", &*it.name)
            .some("path", it.file.as_ref().map(blob::text))
            .some("unpack", Some(it.kind() == Kind::Archive))
            .some("executable", (it.kind() == Kind::File).then_some(false))
            .0
    };
    let target = |it: &Mount| match it.is_read_only {
        None => Value::from(&*it.path),
        is_read_only => keys().set("path", &*it.path).some("read_only", is_read_only).into(),
    };
    let targets = |mount: &Mount| {
        let mut all: Vec<Value> = mounts.iter().filter(|it| it.source() == mount.source()).map(target).collect();
        (mount.source().to_owned(), if all.len() == 1 { all.remove(0) } else { all.into() })
    };
    keys()
        .set("mounts", Table::from_iter(mounts.iter().map(targets)))
        .set("artifacts", Vec::from_iter(artifacts.into_iter().map(artifact)))
        .some("wasm", wasm.map(of_wasm))
        .some("image", image.map(of_image))
}

fn of_wasm(Wasm { file, keys: prefix, allow, memory_bytes, request_timeout_ms }: Wasm) -> Keys {
    keys()
        .some("path", file.as_ref().map(blob::text))
        .set("keys", prefix)
        .set("allow", allow)
        .amount("memory", memory_bytes, size)
        .amount("request_timeout", request_timeout_ms, time)
}

fn of_image(image: Image) -> Keys {
    let Image {
        name,
        digest,
        layers,
        architecture,
        env,
        user,
        dir,
        without_init,
        stop_signal,
        is_read_only,
        tmpfs,
        drop_capabilities,
    } = image;
    let pinned = keys()
        .set("name", &*name)
        .set("digest", digest)
        .set("architecture", architecture)
        .set("dir", dir)
        .set("stop_signal", stop_signal)
        .set("env", env)
        .set("layers", Vec::from_iter(layers.iter().map(blob::text)));
    keys()
        .set("name", name)
        // The command begins with it, and must not get it twice when `pinned` is removed.
        .some("entrypoint", Some(Vec::<String>::new()))
        .set("user", user)
        .some("init", without_init.then_some(false))
        .set("read_only", is_read_only)
        .set("tmpfs", tmpfs)
        .set("drop_capabilities", drop_capabilities)
        .set("pinned", pinned.0)
}

fn of_guest(guest: Guest) -> Keys {
    let Guest {
        cpu,
        memory_bytes: _,
        image,
        disk_bytes,
        kernel,
        initrd,
        append,
        user,
        ssh_keys,
        ports: _,
        uefi,
        user_data,
        loopback,
        imported_disk: _,
        imported: _,
        volume,
        network,
        address,
        driver,
    } = guest;
    keys()
        .set("driver", driver)
        .some("image", image.as_ref().map(blob::text))
        .some("kernel", kernel.as_ref().map(blob::text))
        .some("initrd", initrd.as_ref().map(blob::text))
        .set("append", append)
        .set("cpu", cpu)
        .amount("disk", disk_bytes, size)
        .set("user", user)
        .set("ssh_keys", ssh_keys)
        .set("user_data", user_data)
        .set("uefi", uefi)
        .set("loopback", loopback)
        .set("volume", volume)
        .set("network", network)
        .set("address", address)
}
