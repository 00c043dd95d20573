//! What the state does for the deploys of Compose projects.

#![allow(clippy::unwrap_used)]

mod team;

use cairn_control::problems::Findings;
use cairn_model::problems::Kind;
use cairn_model::time::ClusterTime;
use cairn_state::format::{NEWEST, ROUTES};
use serde_json::{Value, json};

use self::team::{Cluster, assert_refused, team};

fn site(job: &str, hosts: &[&str]) -> Value {
    let routes = Vec::from_iter(hosts.iter().map(|host| json!({"hosts": [host]})));
    let step = json!({"task": {"command": ["web"]}, "options": {"ports": [{"name": "http"}]}});
    json!({"put_job": {"spec": {"name": job, "steps": [step], "service": {"routes": routes}}}})
}

/// Root has given the team's job a route, and the team has dropped it.
fn after_drop(format: u32) -> Cluster {
    let mut cluster = Cluster::new(format, json!({}));
    cluster.root(site("a:web", &["shop.test"])).unwrap();
    cluster.send(&team(), site("a:web", &[])).unwrap();
    cluster
}

#[test]
fn a_deployer_puts_back_only_a_route_that_its_namespace_was_the_last_to_have() {
    let mut cluster = after_drop(NEWEST);
    assert_refused(cluster.send(&team(), site("a:web", &["bank.test"])), "bank.test");
    cluster.send(&team(), site("a:web", &["shop.test"])).unwrap();
    cluster.send(&team(), json!({"stop_job": {"name": "a:web", "remove": true}})).unwrap();
    cluster.send(&team(), site("a:web", &["shop.test"])).unwrap();

    let mut cluster = after_drop(NEWEST);
    cluster.root(site("rival", &["shop.test"])).unwrap();
    cluster.root(site("rival", &[])).unwrap();
    assert_refused(cluster.send(&team(), site("a:web", &["shop.test"])), "shop.test");
    assert_refused(after_drop(ROUTES).send(&team(), site("a:web", &["shop.test"])), "shop.test");
}

#[test]
fn a_route_does_not_come_back_once_its_host_is_granted_or_routed_elsewhere() {
    let grant = json!({"change_routes": {"grant": {"domain": "shop.test", "namespace": "default"}}});
    let mut below = site("rival", &["shop.test"]);
    below["put_job"]["spec"]["service"]["routes"][0]["path"] = json!("/admin");
    for command in [grant, below] {
        let mut cluster = after_drop(NEWEST);
        cluster.root(command).unwrap();
        assert_refused(cluster.send(&team(), site("a:web", &["shop.test"])), "shop.test");
    }
}

#[test]
fn an_unconfirmed_drop_is_a_problem_until_the_route_is_back() {
    let mut cluster = after_drop(NEWEST);
    let problems = |cluster: &Cluster| {
        let (head, rows) = cluster.0.view();
        let all = Findings::of_state(&head, &rows, ClusterTime(head.cluster_time_ms)).unwrap().problems;
        Vec::from_iter(all.into_iter().filter(|it| it.kind == Kind::DropUnconfirmed).map(|it| it.name))
    };
    let project = json!({"name": "a:shop", "unconfirmed_drops": [{"job": "web", "route": "shop.test"}]});
    cluster.send(&team(), json!({"put_project": {"project": project}})).unwrap();
    assert_eq!(problems(&cluster), ["a:web"]);
    cluster.send(&team(), site("a:web", &["shop.test"])).unwrap();
    assert_eq!(problems(&cluster), [""; 0]);
}

#[test]
fn a_deploy_that_has_ended_changes_neither_the_project_nor_a_job() {
    let mut cluster = after_drop(NEWEST);
    for id in ["a:1", "a:2"] {
        cluster.root(json!({"change_deploy": {"begin": {"namespace": "a", "folder": "compose/shop"}}})).unwrap();
        cluster.root(json!({"change_deploy": {"proceed": id}})).unwrap();
    }
    let put = |id| json!({"put_project": {"project": {"name": "a:shop"}, "deploy": id}});
    let revert = |id| json!({"revert_job": {"name": "a:web", "version": 1, "deploy": id}});
    for command in [put, revert] {
        assert_refused(cluster.root(command("a:1")), "a:1");
        cluster.root(command("a:2")).unwrap();
    }
}

#[test]
fn a_deploy_of_a_project_supersedes_those_of_its_services() {
    for (format, older, newer, is_superseded) in [
        (NEWEST, "compose/shop/web", "compose/shop", true),
        (NEWEST, "compose/shop/web", "compose/shop/db", false),
        (NEWEST, "compose/shop2", "compose/shop", false),
        (NEWEST, "jobs/web", "jobs", false),
        (ROUTES, "compose/shop/web", "compose/shop", false),
    ] {
        let mut cluster = Cluster::new(format, json!({}));
        for (id, folder) in [("a:1", older), ("a:2", newer)] {
            let begin = json!({"namespace": "a", "folder": format!("a:{folder}")});
            cluster.root(json!({"change_deploy": {"begin": begin}})).unwrap();
            cluster.root(json!({"change_deploy": {"proceed": id}})).unwrap();
        }
        let mut put = site("a:web", &[]);
        put["put_job"]["deploy"] = json!("a:1");
        assert_eq!(cluster.root(put).is_err(), is_superseded, "{older} and {newer} in format {format}");
    }
}
