use std::collections::BTreeSet;

use cairn_model::proto::v1::health_check::Way;
use cairn_model::proto::v1::template::OnChange;
use cairn_model::proto::v1::{Port, Secret, Update};

use cairn_model::proto::v1::{JobSpec, Service};
use proptest::prelude::*;

use super::*;

fn read(text: &str) -> Result<JobSpec, Fault> {
    let mut draft = read_job(text, &Detached::default(), &[], None)?;
    draft.qualify("")?;
    draft.pin_stored().map(|()| draft.spec)
}

#[test]
fn a_job_has_a_command_or_steps() {
    let job = read("name = 'backup'\nrun = '0 3 * * *'\ncommand = ['tar', 'c', '/etc']\nmemory = '1Gi'").unwrap();
    assert_eq!((&*job.schedule, job.steps.len(), &*job.steps[0].name), ("0 3 * * *", 1, ""));
    assert_eq!(job.steps[0].task.as_ref().unwrap().command, ["tar", "c", "/etc"]);
    let etl = "name = 'etl'\n[step.extract]\ncommand = ['a']\n[step.alert]\nafter = ['extract']\nwhen = 'failed'\ncommand = ['b']";
    let job = read(etl).unwrap();
    let alert = job.steps.iter().find(|step| step.name == "alert").unwrap();
    assert!(alert.when_failed && alert.after == ["extract"] && job.schedule.is_empty());
}

#[test]
fn a_service_has_ports_a_check_and_secrets() {
    let text = "name = 'web'\nrun = 'always'\ncount = 3\ncommand = ['./web', '$PORT_HTTP']\nports = ['http', { admin = 81 }]\n\
                    health = { http = '/ready', port = 'http' }\nenv = { DB = '{key:/secrets/db}', LOG = 'debug' }";
    let job = read(text).unwrap();
    assert_eq!(job.service, Some(Service { count: 3, ..Service::default() }));
    let (task, options) = (job.steps[0].task.clone().unwrap(), job.steps[0].options.clone().unwrap());
    assert_eq!(options.ports, [("http", 0), ("admin", 81)].map(|(name, number)| Port { name: name.into(), number }));
    assert_eq!(options.health.unwrap().way, Some(Way::Http("/ready".into())));
    assert_eq!(options.secrets, [Secret { variable: "DB".into(), key: "/secrets/db".into(), ..Secret::default() }]);
    assert_eq!((&*task.env[0].name, task.env.len()), ("LOG", 1));
}

#[test]
fn a_database_has_volumes_an_update_and_templates() {
    let text = r#"
            name = "db"
            run = "always"
            count = "{var:count}"
            command = ["postgres", "{var:flag}"]
            volumes = ["data"]
            kill_signal = "SIGINT"
            health = { exec = ["true"], interval = "5s", restart_after = "off" }
            update = { canary = 1, min_healthy = "30s", before = ["migrate"] }
            env = { URL = "pg://{key:/user}:{key:/password}@db" }
            var = { count = 2, flag = "default" }
            [template."a.conf"]
            text = "{{ key('/a') }} {{ key( \"/b\", 1) }} {% for it in service('web') %}{% endfor %} monkey('/c')"
            on_change = "HUP"
        "#;
    let given = [("flag".to_owned(), "\"{var:count}".to_owned())];
    let job = read_job(text, &Detached::default(), &given, None).unwrap().spec;
    let update =
        Update { canary: 1, min_healthy_ms: Some(30_000), before: vec!["migrate".into()], ..Update::default() };
    assert_eq!(job.service, Some(Service { count: 2, update: Some(update), ..Service::default() }));
    let (task, options) = (job.steps[0].task.clone().unwrap(), job.steps[0].options.clone().unwrap());
    assert_eq!(task.command[1], "\"{var:count}", "a value is text");
    assert_eq!((&*options.kill_signal, options.secrets.len(), task.env.len()), ("INT", 2, 0));
    let (health, template) = (options.health.unwrap(), &options.templates[0]);
    assert_eq!((health.interval_ms, health.restart_after_ms), (5_000, Some(0)));
    assert_eq!((template.on_change(), &*template.signal), (OnChange::Signal, "HUP"));
    assert_eq!([&template.keys, &template.optional_keys, &template.services], [&["/a"], &["/b"], &["web"]]);
    let unused = read_job(text, &Detached::default(), &[("flg".into(), String::new())], None).unwrap().unknown_vars;
    assert_eq!(unused, ["flg"]);
}

#[test]
fn only_a_plain_name_makes_a_secret() {
    let names = |value: &str| {
        let job = read(&format!("name = 'a'\ncommand = ['a']\nenv.A = '{value}'")).ok()?;
        let options = job.steps[0].options.clone().unwrap_or_default();
        Some(options.secrets.into_iter().map(|secret| secret.name).collect::<Vec<_>>().join(" "))
    };
    assert_eq!(names("pg://{secret:user}:{secret:db.1}@{secret:user}").unwrap(), "user db.1");
    for text in [r"\{secret:a}", "${secret:1}", "{secret: 1}", r#"{secret:"a"}"#] {
        assert_eq!(names(text).unwrap(), "", "{text}");
    }
    assert_eq!(["{secret:/secrets/db}", "{secret:team:db}", "{secret:}"].map(names), [None, None, None]);
}

#[test]
fn line_ends_of_windows_do_not_reach_a_script() {
    let job = read("name = 'a'\r\ncommand = ['sh', '''\r\none\r\ntwo\r\n''', \"\\r\\n\"]\r\n").unwrap();
    assert_eq!(job.steps[0].task.as_ref().unwrap().command, ["sh", "one\ntwo\n", "\r\n"]);
}

#[test]
fn what_makes_no_sense_is_named() {
    for (text, why) in [
        ("command = ['a']", "the name is missing"),
        ("name = 'a'\ncommand = ['a']\ncolour = 1", "`colour`; docs/reference/job-file.md"),
        ("name = 'a'\ncommand = ['a']\nmemroy = 1", "did you mean `memory`?"),
        ("name = 'a'\ncommand = ['a']\nmissed = 'yes'", "missed = \"yes\""),
        ("name = 'a'\ncommand = ['a']\n[step.b]\ncommand = ['b']", "\"command\" is set outside the steps"),
        ("name = 'a'\nnetwork = 'lan'", "network = \"lan\""),
        ("name = 'a'\nnetwork = true\nports = { a = 1, b = 2, container = 3 }", "one port"),
        ("name = 'a'\nnetwork = true\nports = { a = 1, protocol = 'sctp' }", "sctp"),
        ("name = 'a'\nstep = 3", "in `step`"),
        ("name = 'a'\ncommand = ['a']\ncount = 2", "write run = \"always\""),
        ("name = 'a'\nrun = 'always'\ncommand = ['a']\nports = [80]", "ports: 80"),
        ("name = 'a'\nrun = 'always'\ncommand = ['a']\nports = { http = 70000 }", "ports: 70000"),
        ("name = 'a'\nrun = 'always'\ncommand = ['a']\nhealth = { https = '/' }", "https"),
        ("name = 'a'\ncommand = ['a']\nenv = { DB = '{key:/a' }", "env.DB: \"{key:/a\"; write a key"),
        ("name = 'a'\ncommand = ['a']\n[env]\nports = ['http']", "move it above [env]"),
        ("name = 'a'\ncommand = ['a']\nkill_signal = 'STOP'", "\"STOP\" is not a signal"),
        ("name = 'a'\ncommand = ['{var:x}']", "{var:x} has no value"),
        ("name = 'a'\nrun = 'always'\ncommand = ['a']\ncount = 'every'", "count = \"every\""),
        ("name = 'a'\nrun = 'always'\ncommand = ['a']\nupdate = { parallel = 0 }", "update.parallel"),
        ("name = 'a'\nrun = 'always'\ncommand = ['a']\n[update]\nmemory = '1Gi'", "memory"),
        ("name = 'a'\ncommand = ['a']\n[template.a]\nfile = '/etc/passwd'", "a server reads no files"),
        ("name = 'a'\nartifacts = ['/etc']", "a server reads no files"),
        ("name = 'a'\nvm = { kernel = '/vmlinuz' }", "a server reads no files"),
        ("name = 'a'\nimage = 'nginx'", "a server calls no registry"),
        ("name = 'b:a'\nnamespace = 'c'", "the namespace b is selected"),
        ("name = 'a'\ncommand = ['a']\n[template.a.conf]\ntext = ''", "[template.\"a.conf\"]"),
    ] {
        let error = read(text).unwrap_err().to_string();
        assert!(error.contains(why), "{text}: {error}");
    }
}

#[test]
fn a_small_file_does_not_become_a_large_one() {
    let repeated = format!("name = 'a'\nvar.x = '{}'\ndir = '{}'", "x".repeat(50_000), "{var:x}".repeat(10_000));
    let keys = format!("name = 'a'\nenv.A = '{}'", String::from_iter((0..10_000).map(|at| format!("{{key:{at}}}"))));
    for text in [repeated, keys] {
        assert!(read(&text).unwrap_err().to_string().contains("at most"));
    }
}

#[test]
fn an_export_has_every_key_and_reads_back_the_same() {
    let mut exported = String::new();
    for text in include_str!("every_key.toml").replace("HASH", &"ab".repeat(32)).split("# ---") {
        let spec = read(text).unwrap();
        let json = serde_json::to_string(&export(&spec)).unwrap();
        assert_eq!(read(&export(&spec).to_string()).unwrap(), spec);
        assert_eq!(read(&json).unwrap(), spec);
        exported += &json;
    }
    let schema = schema();
    let tables = schema["$defs"].as_object().unwrap().values().chain([&schema]);
    let keys = tables.filter_map(|table| table["properties"].as_object()).flat_map(|keys| keys.keys());
    let absent = BTreeSet::from_iter(keys.filter(|key| !exported.contains(&format!("{key:?}:"))).map(String::as_str));
    let only_for_reading = ["credentials", "file", "initial", "needs", "optional", "platform", "sha256", "url", "var"];
    assert_eq!(absent, only_for_reading.into());
}

proptest! {
    #[test]
    fn exported_text_stays_text(text in r#"(\{var:a\}|\{key:a\}|\{key:|\{var:|[\\$}"'\r\n a])*"#) {
        let mut spec = read("name = 'a'\ncommand = ['a']\nenv.A = ''").unwrap();
        let task = spec.steps[0].task.as_mut().unwrap();
        task.command.push(text.clone());
        task.env[0].value = text;
        prop_assert!(is_exact(&spec), "{}", export(&spec));
    }
}
