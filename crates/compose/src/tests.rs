use std::path::{Path, PathBuf};
use std::rc::Rc;

use cairn_jobs::file::{Detached, read_job};
use cairn_jobs::progress::Silent;
use cairn_model::proto::v1::JobSpec;
use serde_json::json;

use crate::application::{self, Setting};
use crate::checkout::MemoryCheckout;
use crate::fields::Notes;
use crate::images::BUILDERS;
use crate::volumes::{self, Held, Stored, assign};
use crate::{Project, Service, Source, binds, imports, job_file};

const DIR: &str = "/project";

/// A project of these files, of which those that end in `.yaml` are merged.
struct Converted {
    services: Vec<Service>,
    notes: Notes,
}

fn convert(files: &[(&str, &str)]) -> Converted {
    convert_in(Setting::default(), files)
}

fn docker() -> Setting {
    Setting { has_docker_defaults: true, ..Setting::default() }
}

fn held(service: &str, directories: &str) -> Held {
    let used = directories.split_whitespace().map(String::from).collect();
    Held { owner: format!("my-shop-{service}/0"), used, is_own: true, ..Held::default() }
}

fn load(files: &[(&str, &str)]) -> Result<Project, cairn_model::error::Fault> {
    let path = |name: &str| Path::new(DIR).join(name);
    let merged: Vec<PathBuf> = files.iter().filter(|it| it.0.ends_with(".yaml")).map(|(name, _)| path(name)).collect();
    let files = files.iter().map(|(name, text)| (path(name), text.to_string())).collect();
    let source = Source { files: merged, project_name: Some("My_Shop".into()), ..Source::default() };
    source.load(Rc::new(MemoryCheckout { files, ..MemoryCheckout::default() }))
}

fn convert_in(mut setting: Setting, files: &[(&str, &str)]) -> Converted {
    let mut project = load(files).unwrap();
    if setting.is_as_released() {
        project.read_as_released(&Silent, &[]).unwrap();
    }
    let notes = Notes::default();
    let mut services = application::read(&project, &mut setting, BUILDERS[0], &notes);
    assign(&mut services, &setting.stored).unwrap();
    volumes::pass_backups(&Silent, &mut services).unwrap();
    Converted { services, notes }
}

impl Converted {
    /// Parts of a service's file, by JSON pointers.
    fn keys(&self, name: &str, pointers: &str) -> serde_json::Value {
        let file = json!(self.job(name).0);
        pointers.split(' ').map(|pointer| json!(file.pointer(pointer))).collect()
    }

    fn job(&self, name: &str) -> (toml::Table, JobSpec) {
        assert_eq!(self.notes.errors.take(), [""; 0]);
        let service = self.services.iter().find(|it| it.name == name).unwrap();
        let text = job_file::text(service, "my-shop", Path::new(DIR), &[("password".into(), "/key".into())].into());
        (text.parse().unwrap(), read_job(&text, &Detached::default(), &[], None).unwrap().spec)
    }
}

#[test]
fn a_service_becomes_the_job_that_one_would_write() {
    let file = "
x-base: &base { image: 'web:${SHOP_TAG}', restart: always }
services:
  web_1:
    <<: *base
    command: serve --colour '#fff' 'two words'
    entrypoint:
    env_file: web.env
    environment: { DEBUG: no, PORT: 80 }
    ports: ['127.0.0.1:8080:80', 53/udp]
    volumes: [./web.env:/etc/web:ro, my_data:/data]
    secrets: [{ source: password, uid: '7', mode: 0440 }]
    healthcheck: { test: check, interval: 1m30s, retries: 5 }
    deploy: { replicas: 2, resources: { limits: { memory: 1.5GB, cpus: 0.5 } } }
volumes: { my_data: }
secrets: { password: { file: .env } }
";
    let it = convert(&[("a.yaml", file), (".env", "SHOP_TAG=2\n"), ("web.env", "PORT=1\nTAG=$SHOP_TAG")]);
    let expected = toml::toml! {
        name = "my-shop-web-1"
        project = "my-shop"
        run = "always"
        count = 2
        image = { name = "web:2", init = false }
        command = ["serve", "--colour", "#fff", "two words"]
        env = { DEBUG = "no", PORT = "80", TAG = "2" }
        network = { aliases = ["web_1"] }
        ports = [{ "tcp-80" = 8080, container = 80, address = "127.0.0.1" }, { "udp-53" = 0, container = 53, protocol = "udp" }]
        health = { exec = ["/bin/sh", "-c", "check"], interval = "90s", timeout = "30s", retries = 5, restart_after = "off" }
        kill_grace = "10s"
        cpu_max = "0.5"
        memory_max = "1.5Gi"
        volumes = ["my-data"]
        volumes_of = "my-shop-web-1/0"
        artifacts = [{ name = "1.etc-web", path = "./web.env", unpack = false }]
        template = { "2.run-secrets-password" = { text = "{{ key(\"/key\") }}", owner = "7:0", mode = "440" } }
        [mounts]
        "my-data" = "/data"
        "1.etc-web" = { path = "/etc/web", read_only = true }
        "2.run-secrets-password" = { path = "/run/secrets/password", read_only = true }
    };
    assert_eq!(it.job("web_1").0, expected);
    assert!(it.notes.warnings.take().is_empty());
}

#[test]
fn later_files_override_and_reset() {
    let base = "services:\n  reset: { image: a, command: [x], ports: [1], environment: [A=1, B=2], user: u, tmpfs: /a }\n  \
                web: { extends: reset, depends_on: { reset: }, volumes: ['/host:/data'] }";
    let over = "services:\n  web:\n    command: [y]\n    ports: !override [2]\n    environment: { B: 3 }\n    \
                user: !reset null\n    tmpfs: /b\n    volumes: [/data]";
    let (job, _) = convert(&[("a.yaml", base), ("b.yaml", over)]).job("web");
    let seen = ["command", "ports", "env", "image"].map(|key| json!(job[key]));
    let image = json!({ "name": "a", "init": false, "tmpfs": ["/a", "/b"] });
    assert_eq!(seen, [json!(["y"]), json!([{ "tcp-2": 0, "container": 2 }]), json!({ "A": "1", "B": "3" }), image]);
}

#[test]
fn the_paths_of_an_extended_service_start_at_its_file() {
    let base = "services: { base: { image: a, env_file: vars, volumes: ['./vars:/vars:ro'] } }";
    let main = "services: { web: { extends: { file: sub/base.yml, service: base } } }";
    let (job, _) = convert(&[("a.yaml", main), ("sub/base.yml", base), ("sub/vars", "A=1")]).job("web");
    assert_eq!([job["env"]["A"].as_str(), job["artifacts"][0]["path"].as_str()], [Some("1"), Some("./sub/vars")]);
}

#[test]
fn placeholders_of_job_files_stay_text() {
    let text = r"{key:/a} \{key:/a} {secret:a} \{secret:a} {var:b} \{var:b} {var: c}";
    let file = json!({
        "services": { "web": { "image": "a", "environment": { "A": text }, "configs": ["c"] } },
        "configs": { "c": { "content": "{{ key('/a') }} {% endraw %}" } },
    });
    let step = convert(&[("a.yaml", &file.to_string())]).job("web").1.steps.remove(0);
    let options = step.options.unwrap();
    assert_eq!(
        (&*step.task.unwrap().env[0].value, options.secrets.len(), options.templates[0].keys.len()),
        (text, 0, 0)
    );
}

#[test]
fn every_key_that_is_not_applied_is_named() {
    let file = "
services:
  a: { image: a, privileged: true, imgae: b, tty: true, ports: ['80:99999'], depends_on: [b, c], deploy: { replica: 2 } }
  b: { volumes: [./lost.conf:/a.conf, /var/run/docker.sock:/b, lost:/c, ./a.yaml:/d], depends_on: [a], secrets: [s] }
  off: { profiles: [debug], privileged: true }
";
    let notes = convert(&[("a.yaml", file)]).notes;
    let mut keys: Vec<_> =
        notes.errors.take().iter().map(|it| it.split(':').next().unwrap().replace("services.", "")).collect();
    keys.sort();
    let expected = "a.depends_on a.deploy.replica a.imgae a.ports[0].target a.privileged b.image b.secrets[0].source \
                    b.volumes b.volumes[1].source b.volumes[2].source services";
    assert_eq!(keys.join(" "), expected);
    assert_eq!(
        Vec::from_iter(notes.warnings.take().into_values().flatten()),
        ["services.a.tty", "./a.yaml of b", "./lost.conf of b"]
    );
}

#[test]
fn shared_volumes_stay_with_the_service_that_has_their_data() {
    let file = "
services:
  a: { image: a, volumes: ['x:/x'] }
  b: { image: a, volumes: ['y:/y'], depends_on: { a: { condition: service_completed_successfully } } }
  c: { image: a, volumes: ['x:/x', 'y:/y'] }
  d: { image: a, volumes: ['z:/z'] }
volumes: { x: , y: , z: }
";
    let mut services = convert(&[("a.yaml", file)]).services;
    let mut owners = |having: &str| {
        let volumes = having.chars().map(|it| held(&it.to_string(), "")).collect();
        assign(&mut services, &Stored { volumes, ..Stored::default() }).ok()?;
        Some(String::from_iter(services.iter().map(|it| &it.owners.values().next().unwrap()[8..9])))
    };
    assert_eq!([owners(""), owners("cd"), owners("bc")], [Some("bbbd".into()), Some("cccd".into()), None]);
    let stored = Stored { volumes: vec![held("renamed", "z"), held("a", "x"), held("b", "y")], ..Stored::default() };
    let it = convert_in(Setting { stored, ..Setting::default() }, &[("a.yaml", file)]);
    assert_eq!(it.keys("d", "/volumes_of"), json!(["my-shop-renamed/0"]));
    assert_eq!(
        it.keys("c", "/volumes /volumes_of /more_volumes"),
        json!([["x"], "my-shop-a/0", { "y": "my-shop-b/0" }])
    );
}

#[test]
fn an_included_file_has_its_own_directory_and_variables() {
    let main = "include: [sub/part.yml]\nservices: { db: { user: '${ONLY_INNER:-outer}' } }";
    let part = "services: { db: { image: 'db:$IN_BOTH', environment: [ONLY_INNER], env_file: more, volumes: ['./.env:/e:ro', './data:/d'] } }";
    let it = convert(&[
        ("a.yaml", main),
        ("b.yaml", "# nothing"),
        (".env", "IN_BOTH=1"),
        ("sub/part.yml", part),
        ("sub/more", "MORE=$ONLY_INNER"),
        ("sub/.env", "IN_BOTH=2\rONLY_INNER=x\r"),
    ]);
    assert_eq!(
        it.keys("db", "/image/name /image/user /env/ONLY_INNER /env/MORE /artifacts/0/path /volumes/0"),
        json!(["db:1", "outer", "x", "x", "./sub/.env", "dir--sub-data"])
    );
    let error = load(&[("cycle.yaml", "include: [cycle.yaml]")]).err().unwrap();
    assert!(error.to_string().contains("a cycle"));
}

/// Projects find their data by these names.
#[test]
fn the_names_of_directories_never_change() {
    assert_eq!(
        ["./a/b", "./a-b", "../a/b"].map(binds::directory_name),
        ["dir--a-b", "dir--a-b--5be78ce8", "dir--a-b--49012980"]
    );
}

#[test]
fn a_filled_directory_is_a_volume_with_dockers_defaults_and_stays_one() {
    let file = "services: { web: { image: a, volumes: ['./sub:/s'] }, proxy: { image: a, volumes: ['./sub:/s:ro'] } }";
    let stored = Stored { volumes: vec![held("web", "dir--sub")], ..Stored::default() };
    let volumes = [Setting::default(), docker(), Setting { stored, ..Setting::default() }]
        .map(|setting| convert_in(setting, &[("a.yaml", file), ("sub/photo", "")]).keys("proxy", "/volumes/0"));
    assert_eq!(json!(volumes), json!([[null], ["dir--sub"], ["dir--sub"]]));
}

#[test]
fn dockers_defaults_add_keys_and_a_released_project_gets_none() {
    let file = "
services:
  seed: { image: a }
  once: { image: a, restart: 'no', ports: [80] }
  db: { image: a, restart: always, volumes: [/data] }
";
    let keys = |setting| {
        let it = convert_in(setting, &[("a.yaml", file)]);
        json!(["seed", "once", "db"].map(|name| it.keys(name, "/restart /update")))
    };
    assert_eq!(
        keys(docker()),
        json!([["on-failure", { "stop_first": true }], ["never", null], [null, { "rollback": false }]])
    );
    assert_eq!(keys(Setting::default()), json!([[null, null], ["never", null], [null, null]]));
    assert_eq!(
        keys(Setting { ignores_restart: true, ..Setting::default() }),
        json!([[null, null], [null, null], [null, null]])
    );
}

#[test]
fn a_sharers_backup_goes_to_the_owner() {
    let file = "
services:
  a: { image: a, volumes: ['x:/x'] }
  b: { image: a, volumes: ['x:/x'], x-cairn: { backup: { run: '0 * * * *', to: /repo, env: { RESTIC_PASSWORD: '{secret:a}' } } } }
volumes: { x: }
";
    let stored = Stored { volumes: vec![held("a", "x")], ..Stored::default() };
    let it = convert_in(Setting { stored, ..Setting::default() }, &[("a.yaml", file)]);
    assert_eq!(["a", "b"].map(|name| it.job(name).1.backup.is_some()), [true, false]);
}

#[test]
fn labels_become_routes_only_if_those_expose_no_more() {
    let routes = |rule: &str, more: &str| {
        let labels = [format!("traefik.http.routers.r.rule={rule}"), format!("traefik.{more}")];
        let file = json!({ "services": { "web": { "image": "a", "expose": [81], "labels": labels } } });
        let it = convert_in(Setting { has_proxy: true, ..Setting::default() }, &[("a.yaml", &file.to_string())]);
        let routes = it.job("web").1.service.unwrap().routes;
        Vec::from_iter(routes.iter().map(|it| format!("{}{} {} {}", it.hosts[0], it.path, it.port, it.is_plain)))
    };
    assert_eq!(routes("Host(`a.test`)", "http.routers.r.entrypoints=web"), ["a.test route-81 true"]);
    assert_eq!(
        routes(
            "(Host(`a.test`) || Host(`b.test`)) && PathPrefix(`/api`)",
            "http.services.s.loadBalancer.server.port=9"
        ),
        ["a.test/api route-9 false", "b.test/api route-9 false"]
    );
    for (rule, more) in [
        ("Host(`a.test`)", "enable=false"),
        ("Host(`a.test`)", "http.routers.r.middlewares=auth@file"),
        ("Host(`a.test`)", "http.routers.r.entrypoints=internal"),
        ("Host(`a.test`)", "http.routers.admin.middlewares=auth"),
        ("Host(`a.test`) && ClientIP(`10.0.0.0/8`)", "enable=true"),
        ("Host(`a.test`) && !PathPrefix(`/admin`)", "enable=true"),
        ("Host(`a.test`) || Host(`b.test`) && PathPrefix(`/api`)", "enable=true"),
    ] {
        assert_eq!(routes(rule, more), [""; 0], "{rule} {more}");
    }
}

#[test]
fn a_released_project_keeps_its_variables_and_ignores_pull_policy() {
    let file = "services: { web: { image: a, pull_policy: never, environment: { MODE: prod }, env_file: more } }";
    let files = [("a.yaml", file), ("more", "DIR=${MODE:-dev}")];
    let new = convert(&files);
    assert_eq!(new.keys("web", "/env/DIR"), json!(["prod"]));
    assert!(new.services[0].pull_policy.is_some());
    let released = convert_in(Setting { ignores_restart: true, ..Setting::default() }, &files);
    assert_eq!(released.keys("web", "/env/DIR"), json!(["dev"]));
    assert!(released.services[0].pull_policy.is_none());
}

#[test]
fn a_file_may_use_one_anchor_in_many_services() {
    let variables = String::from_iter((0..200).map(|number| format!("V{number}: x, ")));
    let services = String::from_iter((0..100).map(|number| format!("  s{number}: {{ <<: *all }}\n")));
    let file = format!("x-all: &all {{ image: a, environment: {{ {variables} }} }}\nservices:\n{services}");
    assert_eq!(convert(&[("a.yaml", &file)]).keys("s99", "/env/V199"), json!(["x"]));
}

#[test]
fn the_differences_from_docker_are_warned_of_only_without_its_defaults() {
    let file = "
services:
  seed: { image: a, command: fill }
  a: { image: a, volumes: ['./sub:/s'], healthcheck: { test: ping b } }
  b: { image: a, healthcheck: { test: ping a } }
";
    let warned = |setting| {
        let warnings = convert_in(setting, &[("a.yaml", file), ("sub/photo", "")]).notes.warnings.take();
        let mut keys =
            Vec::from_iter(warnings.into_iter().filter(|it| it.0.contains("--defaults docker")).flat_map(|it| it.1));
        keys.sort();
        keys
    };
    assert_eq!(warned(Setting::default()), ["./sub of a", "services.a", "services.b", "services.seed.restart"]);
    assert_eq!(warned(docker()), [""; 0]);
}

#[test]
fn an_import_does_not_replace_the_volume_of_a_renamed_service() {
    let mut services =
        convert(&[("a.yaml", "services: { new: { image: a, volumes: ['x:/x'] } }\nvolumes: { x: }")]).services;
    let mut plan = |owner: &str| {
        let stored = Stored { volumes: vec![held(owner, "x")], ..Stored::default() };
        imports::plan([("x".into(), "/dir".into())].into(), &mut services, &mut Setting { stored, ..docker() })
    };
    assert!(plan("new").unwrap().contains_key("my-shop-new/0"));
    assert!(plan("old").unwrap_err().contains("cairn volume delete my-shop-old/0"));
}

#[test]
fn an_unset_variable_counts_only_where_it_is_left_after_the_merge() {
    let base = "
services:
  db: { image: a, x-cairn: { backup: { to: '${TO}', run: '${WHEN:-0 * * * *}' } } }
  copy: { extends: db }
  fixed: { extends: db, x-cairn: { backup: { to: /repo } } }
  web: { image: a, labels: ['traefik.http.routers.a.rule=Host(`${SITE}`)', 'other=${OTHER}', '${KEY}x'] }
  routed: { extends: web, x-cairn: { route: { hosts: [a.test] } } }
";
    let project = load(&[("a.yaml", base), (".env", "TO=${BUCKET}/db")]).unwrap();
    let found = project.omissions.iter().map(|(name, it)| (name.clone(), json!([it.route, it.backup])));
    let (bucket, none) = (json!([[], ["BUCKET"]]), json!([[], []]));
    let expected = json!({ "db": bucket, "copy": bucket, "fixed": none, "web": [["SITE"], []], "routed": none });
    assert_eq!(serde_json::Value::from_iter(found), expected);
    assert!(!json!(project.document).to_string().contains("unset"));
}
