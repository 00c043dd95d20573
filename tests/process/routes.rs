//! Who may route a host, and the keys of a `rule`. `tests/operations/sites.py` runs the proxy.

use std::fs;

use age::secrecy::ExposeSecret as _;

use super::running::until;
use super::volume_backups::Site;

fn write_service(site: &Site, name: &str, lines: &str) {
    let file = format!("name = '{name}'\nrun = 'always'\ncommand = ['sleep', '300']\nports = ['http']\n{lines}");
    fs::write(site.dir.path().join("job.toml"), file).unwrap();
}

#[test]
fn routes_and_certificates_are_checked_before_anything_changes() {
    let dir = tempfile::tempdir().unwrap();
    let key = dir.path().join("sealing-key");
    fs::write(&key, cairn_drivers::storage::encrypted::generate_identity().to_string().expose_secret()).unwrap();
    let site = Site::start(dir, &["--sealing-key", key.to_str().unwrap()]);
    let deploy = |status, name, route: &str, words| {
        write_service(&site, name, &format!("count = 0\nroute = {{ {route} }}"));
        site.says(status, "job run job.toml", words);
    };
    deploy(0, "web", "hosts = ['Shop.test']", "cairn proxy enable");
    deploy(1, "other", "hosts = ['shop.test'], path = '/'", "is routed to job web");
    deploy(1, "other", "hosts = ['a`) || Host(`shop.test']", "route.hosts");
    site.cairn(0, "namespace create team");
    site.says(0, "route grant shop.test team", "job web keeps its route");
    deploy(1, "other", "hosts = ['api.shop.test']", "cairn route grant api.shop.test default");

    let wildcard = "hosts = ['*.shop.test'], certificate = 'site'";
    let store = |status, name: &str, words| {
        let made = rcgen::generate_simple_self_signed([name.into()]).unwrap();
        fs::write(site.dir.path().join("site.pem"), made.cert.pem() + &made.signing_key.serialize_pem()).unwrap();
        site.says(status, "secret set team:site --file site.pem", words);
    };
    deploy(1, "team:any", wildcard, "cairn secret set team:site");
    store(0, "*.shop.test", "created");
    deploy(0, "team:any", wildcard, "https://*.shop.test");
    store(1, "other.test", "this one is for other.test");
    let key = rcgen::KeyPair::generate().unwrap();
    let mut expired = rcgen::CertificateParams::new(["*.shop.test".into()]).unwrap();
    expired.not_after = rcgen::date_time_ymd(2000, 1, 1);
    fs::write(site.dir.path().join("old.pem"), expired.self_signed(&key).unwrap().pem() + &key.serialize_pem())
        .unwrap();
    site.says(1, "secret set team:site --file old.pem", "has expired");
    site.says(1, "secret delete team:site", "uses the secret");

    write_service(&site, "web", "route = { hosts = ['shop.test'] }");
    site.cairn(0, "job run job.toml --detach");
    until("an instance that does not listen is unhealthy", || site.cairn(0, "job status web").contains("connect to"));

    site.cairn(0, "job delete web");
    until("its route is free", || !site.cairn(0, "route list").contains("https://shop.test"));
    let routes = site.json("route list");
    assert_eq!((routes.as_array().unwrap().len(), &routes[0]["job"]), (1, &"team:any".into()));
}

#[test]
fn a_rule_is_parsed_and_its_router_outlasts_an_outage() {
    let site = Site::start(tempfile::tempdir().unwrap(), &[]);
    let health = "health = { exec = ['test', '!', '-e', 'sick'], interval = '100ms' }";
    let write =
        |name, rule: &str| write_service(&site, name, &format!("{health}\npublish = ['traefik']\nrule = '{rule}'"));
    write("web", "Host(shop.test)");
    site.says(1, "job run job.toml", "expected a value in backticks");
    write("web", "Host(`shop.test`)");
    site.cairn(0, "job run job.toml");
    write("other", "Host(`shop.test`)");
    site.says(0, "job plan job.toml", "shop.test is routed to job web");

    let keys = || site.json("kv list --prefix traefik/").to_string();
    site.cairn(0, "task exec web/0 -- touch sick");
    until("the address is withdrawn", || !keys().contains("servers/0"));
    assert!(keys().contains("routers/web/rule") && keys().contains("services/web__down/"), "{}", keys());
    site.cairn(0, "job stop web");
    assert!(!keys().contains("traefik/http"), "{}", keys());
}
