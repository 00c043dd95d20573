//! Pipelines: their deploys, their permissions, and how they meet each other.

use super::apply::{SERVICE, write};
use super::secured::{Holder, Secured};
use super::*;

/// A cluster with the namespace `shop`, and a token that may deploy there.
fn with_pipeline() -> (Secured, Holder) {
    let cluster = Secured::start(&["--feature", "namespaces"]);
    cluster.root().does("namespace create shop");
    let pipeline = cluster.role("ci", "shop", "deploy");
    (cluster, pipeline)
}

#[test]
fn a_newer_apply_stops_an_older_one() {
    let (cluster, pipeline) = with_pipeline();
    // The older apply waits for this job until its successor has taken over.
    write(
        &cluster,
        "jobs/api",
        &format!("{SERVICE}\nenv.TAG = '{{var:tag}}'\nhealth.exec = ['test', '{{var:tag}}', '!=', 'old']"),
    );
    write(&cluster, "jobs/web", &format!("needs = ['api']\n{SERVICE}\nenv.TAG = '{{var:tag}}'"));
    let apply = |tag: &str| format!("apply {} -n shop --var tag={tag} --note {tag}", cluster.path("jobs"));
    let older = std::thread::scope(|scope| {
        let older = scope.spawn(|| pipeline.runs(&apply("old")));
        until("the older apply has begun", || pipeline.runs("job status shop:api").status.success());
        // A commit that cannot be applied takes nothing over.
        write(&cluster, "jobs/bad", "needs = ['none']\ncommand = ['true']");
        pipeline.is_refused(&apply("broken"), "no such job");
        assert_eq!(pipeline.json("deploy status shop:1")["state"], "running");
        fs::remove_file(cluster.path("jobs/bad.toml")).unwrap();
        assert_eq!(pipeline.json(&apply("new"))["deploy"], "shop:3");
        older.join().unwrap()
    });
    assert_eq!(older.status.code(), Some(6), "{older:?}");
    assert!(text(&older.stderr).contains("superseded by deploy shop:3 of token 1 (role ci) (new)"), "{older:?}");
    assert_eq!(pipeline.json("job status shop:web")["version"], 1);
    assert!(pipeline.does("job export shop:web").contains("\"new\""));
    let deploys = pipeline.json("deploy list -n shop");
    let seen = deploys.as_array().unwrap().iter().map(|it| format!("{} {}", it["note"], it["state"]).replace('"', ""));
    assert_eq!(Vec::from_iter(seen), ["new succeeded", "broken failed", "old superseded"]);
    assert!(deploys[1]["result"].as_str().unwrap().contains("it needs none"), "{deploys}");
}

#[test]
fn a_commit_that_adds_a_namespace_still_stops_an_older_one() {
    let (cluster, _) = with_pipeline();
    let root = cluster.root();
    write(&cluster, "old/jobs/slow", "namespace = 'shop'\ncommand = ['sleep', '600']");
    write(&cluster, "new/jobs/added", "command = ['true']");
    write(&cluster, "new/jobs/kept", "namespace = 'shop'\ncommand = ['true']");
    let apply = |commit: &str| root.runs(&format!("apply {}/jobs --name jobs", cluster.path(commit))).status.code();
    std::thread::scope(|scope| {
        let older = scope.spawn(|| apply("old"));
        until("the older apply has begun", || root.runs("job status shop:slow").status.success());
        assert_eq!((apply("new"), older.join().unwrap()), (Some(0), Some(6)));
    });
    root.does("job stop shop:slow");
}

#[test]
fn an_apply_does_not_undo_later_commands() {
    let cluster = Secured::start(&[]);
    let root = cluster.root();
    let tagged = format!("env.TAG = '{{var:tag}}'\n{SERVICE}");
    write(&cluster, "jobs/early", &tagged);
    let gate = format!("until [ {{var:tag}} != 2 -o -e {} ]; do sleep 0.1; done", cluster.path("open"));
    write(&cluster, "jobs/gate", &format!("needs = ['early']\ncommand = ['sh', '-c', '{gate}']"));
    for name in ["fixed", "stopped", "scaled", "reverted"] {
        write(&cluster, &format!("jobs/{name}"), &format!("needs = ['gate']\ncount.initial = 1\n{tagged}"));
    }
    let apply = |tag: u32| format!("apply {} --var tag={tag}", cluster.path("jobs"));
    root.does(&apply(0));
    root.does(&apply(1));
    let output = std::thread::scope(|scope| {
        let applying = scope.spawn(|| root.runs(&apply(2)));
        until("the apply waits", || root.json("job status gate")["version"] == 3);
        root.does(&format!("job run {} --var tag=hotfix", cluster.path("jobs/fixed.toml")));
        for command in ["job stop stopped", "job stop early", "job scale scaled 2", "job revert reverted"] {
            root.does(command);
        }
        fs::write(cluster.path("open"), "").unwrap();
        applying.join().unwrap()
    });
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(text(&output.stderr).contains("early has been stopped or changed"), "{output:?}");
    for (job, tag) in [("fixed", "hotfix"), ("stopped", "1"), ("scaled", "2"), ("reverted", "0")] {
        assert!(root.does(&format!("job export {job}")).contains(&format!("TAG = \"{tag}\"")), "{job}: {output:?}");
    }
    root.does(&apply(2));
}

#[test]
fn a_newer_apply_waits_for_the_migration_of_an_older_one() {
    let cluster = Secured::start(&[]);
    let root = cluster.root();
    let gate = format!(
        "until [ -e {} ]; do sleep 0.1; done; echo {{var:tag}} >> {}",
        cluster.path("open"),
        cluster.path("log")
    );
    write(&cluster, "jobs/migrate", &format!("command = ['sh', '-c', '{gate}']"));
    write(&cluster, "jobs/web", &format!("needs = ['migrate']\nenv.TAG = '{{var:tag}}'\n{SERVICE}"));
    let apply = |tag: &str| root.runs(&format!("apply {} --var tag={tag}", cluster.path("jobs")));
    let newer = std::thread::scope(|scope| {
        let older = scope.spawn(|| apply("old"));
        until("the migration has begun", || root.runs("job status migrate").status.success());
        let newer = scope.spawn(|| apply("new"));
        assert_eq!(older.join().unwrap().status.code(), Some(6));
        fs::write(cluster.path("open"), "").unwrap();
        newer.join().unwrap()
    });
    assert!(newer.status.success(), "{newer:?}");
    assert_eq!(fs::read_to_string(cluster.path("log")).unwrap(), "old\nnew\n");
    assert!(root.does("job export web").contains("TAG = \"new\""));
}

#[test]
fn a_scale_during_an_update_fails_no_deploy() {
    let cluster = Secured::start(&[]);
    let root = cluster.root();
    let health = format!("health.exec = ['test', '-e', '{}{{var:tag}}']", cluster.path("open"));
    write(&cluster, "jobs/api", &format!("count.initial = 1\n{health}\n{SERVICE}"));
    write(&cluster, "jobs/web", &format!("needs = ['api']\nenv.TAG = '{{var:tag}}'\n{SERVICE}"));
    let apply = |tag: u32| root.does(&format!("apply {} --var tag={tag}", cluster.path("jobs")));
    let has_version = |version: u64| root.json("job status api")["version"] == version;
    fs::write(cluster.path("open1"), "").unwrap();
    apply(1);
    std::thread::scope(|scope| {
        scope.spawn(|| apply(2));
        until("the update has begun", || has_version(2));
        scope.spawn(|| root.does("job scale api 2"));
        until("the service is scaled", || has_version(3));
        fs::write(cluster.path("open2"), "").unwrap();
    });
    assert_eq!(root.json("job status web")["version"], 2);
}

#[test]
fn repeating_an_apply_does_not_hide_a_failed_restart() {
    let cluster = Secured::start(&[]);
    write(&cluster, "jobs/db", &format!("ports = {{ sql = '{{var:port}}' }}\n{SERVICE}"));
    let ports = [(); 2].map(|()| running::free_port());
    let web = format!("command = ['sh', '-c', 'grep -q {} db && exec sleep 600']", ports[0]);
    let template = "template.db.text = '{{ service(\"db\")[0].port }}'";
    write(&cluster, "jobs/web", &format!("run = 'always'\nupdate.min_healthy = '1s'\n{web}\n{template}"));
    for (port, status) in [(ports[0], 0), (ports[1], 1), (ports[1], 1), (ports[0], 0)] {
        let output = cluster.root().runs(&format!("apply {} --var port={port}", cluster.path("jobs")));
        assert_eq!(output.status.code(), Some(status), "{output:?}");
    }
}

#[test]
fn the_cluster_finds_the_result_of_a_detached_change() {
    let (cluster, pipeline) = with_pipeline();
    write(&cluster, "jobs/bad", "command = ['false']");
    pipeline.does(&format!("job run {} -n shop --detach --note 3f9c2ab", cluster.path("jobs/bad.toml")));
    let waited = pipeline.runs("deploy status 1 -n shop --wait");
    assert_eq!(waited.status.code(), Some(1));
    assert!(["3f9c2ab", "run 1 failed"].iter().all(|it| text(&waited.stdout).contains(it)), "{waited:?}");
}

#[test]
fn a_pipeline_assigns_only_the_roles_that_root_allows_and_a_viewer_checks() {
    let (cluster, pipeline) = with_pipeline();
    let (root, viewer) = (cluster.root(), cluster.role("review", "shop", "view"));
    root.does("auth role add app");
    root.does("auth role grant app readwrite /shop/ --prefix");
    root.does("namespace create other");
    root.does("namespace grant other app assignable");
    fs::create_dir(cluster.path("jobs")).unwrap();
    fs::write(cluster.path("jobs/data"), "x").unwrap();
    write(&cluster, "jobs/web", "run = '@yearly'\nrole = 'app'\nartifacts = ['data']\ncommand = ['true']");
    let apply = format!("apply {} -n shop", cluster.path("jobs"));
    pipeline.is_refused(&apply, "assignable");
    root.does("namespace grant shop app assignable");
    assert_eq!(viewer.runs(&format!("{apply} --check")).status.code(), Some(5));
    assert!(!viewer.runs(&apply).status.success());
    pipeline.does(&apply);
    viewer.does(&format!("{apply} --check"));
    // Neither gains what the other may.
    assert!(!pipeline.runs("kv put /shop/a b").status.success());
    assert!(!cluster.holder(&root.does("token create --role app")).runs("job status shop:web").status.success());
}

#[test]
fn pruning_spares_what_another_folder_uses() {
    let cluster = Secured::start(&[]);
    write(&cluster, "base/db", &format!("ports = ['sql']\n{SERVICE}"));
    write(&cluster, "base/other", "command = ['true']");
    write(&cluster, "app/web", &format!("template.db.text = '{{{{ service(\"db\") }}}}'\n{SERVICE}"));
    write(&cluster, "app/report", "run = '@yearly'\nneeds = ['db']\ncommand = ['true']");
    for folder in ["base", "app"] {
        cluster.root().does(&format!("apply {}", cluster.path(folder)));
    }
    fs::remove_file(cluster.path("base/db.toml")).unwrap();
    let prune = format!("apply {} --prune", cluster.path("base"));
    cluster.root().is_refused(&prune, "still used by report, web");
    write(&cluster, "app/report", "run = '@yearly'\ncommand = ['true']");
    cluster.root().does(&format!("apply {}", cluster.path("app")));
    cluster.root().does("job stop web");
    cluster.root().does(&prune);
}

#[test]
fn apply_waits_for_the_restarts_that_it_causes() {
    let cluster = Secured::start(&[]);
    let root = cluster.root();
    write(&cluster, "jobs/db", &format!("ports = ['sql']\nenv.TAG = '{{var:tag}}'\n{SERVICE}"));
    write(&cluster, "jobs/web", &format!("template.db.text = '{{{{ service(\"db\")[0].port }}}}'\n{SERVICE}"));
    for tag in ["1", "2"] {
        root.does(&format!("apply {} --var tag={tag}", cluster.path("jobs")));
        let read = root.does("task exec web/0 -- cat $TEMPLATE_DIR/db");
        assert_eq!(read.trim(), root.ports("db")[0].to_string());
    }
}

#[test]
fn a_workers_metrics_stay_readable_without_a_server() {
    let cluster = Secured::start(&["--role", "server"]);
    let root = cluster.root();
    let worker = cluster.worker("w1", Some(root.does("token create --worker").trim()));
    let [known, unused] = [(); 2].map(|()| root.does("token create --role cairn:metrics"));
    let scrape =
        |token: &str| http_get(&worker.address, "/metrics", &format!("Authorization: Bearer {}\r\n", token.trim()));
    until("the worker admits the token", || scrape(&known).starts_with("HTTP/1.1 200"));
    cluster.server.kill();
    assert!(scrape(&known).starts_with("HTTP/1.1 200"));
    assert!(scrape(&unused).starts_with("HTTP/1.1 401"));
}
