use cairn_model::proto::v1::JobSpec;

use super::*;

/// A project of these files, of which those that end in `.yaml` are merged.
struct Converted {
    services: Vec<Service>,
    notes: Notes,
    dir: tempfile::TempDir,
}

fn convert(files: &[(&str, &str)]) -> Converted {
    let dir = tempfile::tempdir().unwrap();
    cairn_sys::text::make_dir(&dir.path().join("sub")).unwrap();
    files.iter().for_each(|(name, text)| cairn_sys::text::write_new(&dir.path().join(name), text, false).unwrap());
    let files = files.iter().filter(|it| it.0.ends_with(".yaml")).map(|(name, _)| dir.path().join(name)).collect();
    let project = Source { files, project_name: Some("My_Shop".into()), ..Source::default() }.load().unwrap();
    let notes = Notes::default();
    let mut services = application::read(&project, BUILDERS[0], &notes);
    assign_volumes(&mut services, &Stored::default()).unwrap();
    Converted { services, notes, dir }
}

impl Converted {
    fn job(&self, name: &str) -> (toml::Table, JobSpec) {
        assert_eq!(self.notes.errors.take(), [""; 0]);
        let service = self.services.iter().find(|it| it.name == name).unwrap();
        let text = job_file::text(service, "my-shop", self.dir.path(), &[("password".into(), "/key".into())].into());
        (text.parse().unwrap(), parse(service, &text, self.dir.path()).unwrap().draft.spec)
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
    let it = convert(&[("a.yaml", file), (".env", "\u{feff}SHOP_TAG=2\r\n"), ("web.env", "PORT=1\nTAG=$SHOP_TAG")]);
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
  b: { volumes: [./data:/a, /var/run/docker.sock:/b, lost:/c, ./a.yaml:/d], depends_on: [a], secrets: [s] }
  off: { profiles: [debug], privileged: true }
";
    let notes = convert(&[("a.yaml", file)]).notes;
    let mut keys: Vec<_> =
        notes.errors.take().iter().map(|it| it.split(':').next().unwrap().replace("services.", "")).collect();
    keys.sort();
    let expected = "a.depends_on a.deploy.replica a.imgae a.ports[0].target a.privileged b.image b.secrets[0].source \
                    b.volumes[0].source b.volumes[1].source b.volumes[2].source services";
    assert_eq!(keys.join(" "), expected);
    assert_eq!(
        Vec::from_iter(notes.warnings.take().into_values().flatten()),
        ["services.a.tty", "services.b.volumes[3].source"]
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
        let stored = Stored { owners: having.chars().map(|it| format!("my-shop-{it}")).collect(), ..Stored::default() };
        assign_volumes(&mut services, &stored)
            .ok()
            .map(|()| String::from_iter(services.iter().map(|it| &it.volume_owner[8..])))
    };
    assert_eq!([owners(""), owners("cd"), owners("bc")], [Some("bbbd".into()), Some("cccd".into()), None]);
    let directories = vec![("z".into(), "my-shop-renamed".into())];
    assign_volumes(&mut services, &Stored { directories, ..Stored::default() }).unwrap();
    assert_eq!(services[3].volume_owner, "my-shop-renamed");
}
