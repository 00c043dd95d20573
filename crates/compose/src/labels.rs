//! Turns Traefik's labels into routes. A router that a route cannot express gets none: it might expose more than its
//! labels do.

use std::collections::BTreeSet;

use cairn_model::rules::route::rule;
use serde_json::{Value, json};

use crate::fields::Fields;
use crate::service::Service;

const ENABLE: &str = "traefik.enable";
const ROUTERS: &str = "traefik.http.routers.";
/// The usual names of the entry points on the ports 80 and 443.
const PLAIN: [&str; 2] = ["web", "http"];
const SECURE: [&str; 3] = ["websecure", "web-secure", "https"];
/// Middlewares that neither guard a site nor change its paths.
const HARMLESS: [&str; 4] = ["redirectscheme", "compress", "headers", "retry"];

pub(crate) fn apply(services: &mut [Service], has_proxy: bool, top: &Fields<'_>) {
    // A file that enables some services is written for a Traefik that exposes no others.
    let is_default = !services.iter().any(|service| service.labels.get(ENABLE).is_some_and(|it| is_true(it)));
    let mut guarded = BTreeSet::new();
    for service in services.iter_mut() {
        let is_enabled = service.labels.get(ENABLE).map_or(is_default, |it| is_true(it));
        if let Err(why) = add_routes(service, is_enabled, has_proxy, top) {
            top.warn(
                &format!("services.{}.labels", service.name),
                format_args!("no route is made, because {why}; write x-cairn.route"),
            );
            let rules = service.labels.iter().filter(|(name, _)| name.ends_with(".rule"));
            guarded.extend(rules.filter_map(|(_, text)| rule::parse(text).ok()).flat_map(|rule| rule.hosts));
        }
    }
    // Another route of the host would get that router's requests, without its guard.
    for service in services {
        let Some(routes) = service.keys["route"].as_array_mut() else { continue };
        for route in routes.extract_if(.., |route| guarded.iter().any(|host| route["hosts"][0] == *host)) {
            let why = format_args!(
                "no route is made for {}, because another service's router of it has none",
                route["hosts"][0]
            );
            top.warn(&format!("services.{}.labels", service.name), why);
        }
    }
}

fn add_routes(service: &mut Service, is_enabled: bool, has_proxy: bool, top: &Fields<'_>) -> Result<(), String> {
    let key = format!("services.{}.labels", service.name);
    let labels = &service.labels;
    if labels.keys().any(|name| !name.starts_with("traefik.")) {
        top.warn(&key, "ignored; jobs have no labels");
    }
    if service.extension.contains_key("route") || labels.keys().all(|it| !it.starts_with("traefik.")) {
        return Ok(());
    }
    if !is_enabled {
        if !labels.contains_key(ENABLE) {
            top.warn(&key, "no route is made, because only other services have traefik.enable=true");
        }
        return Ok(());
    }
    if !has_proxy {
        top.warn(&key, "Traefik's labels become routes only at an up after: cairn proxy enable");
        return Ok(());
    }
    let routers = BTreeSet::from_iter(labels.keys().filter_map(|name| name.strip_prefix(ROUTERS)?.split('.').next()));
    if routers.is_empty() || labels.keys().any(|it| it.starts_with("traefik.tcp.") || it.starts_with("traefik.udp.")) {
        top.warn(&key, "only those under traefik.http.routers become routes");
    }
    let mut routes = Vec::<Value>::new();
    for name in routers {
        let more = Router { service, name }.routes(&|why| top.warn(&key, why));
        routes.extend(more.map_err(|why| format!("the router {name} {why}"))?);
    }
    // A route with TLS redirects by itself, so it replaces the router for HTTP.
    routes.sort_by_key(|it| (it["hosts"].to_string(), it["path"].to_string(), it["tls"] == false));
    routes.dedup_by_key(|it| (it["hosts"].clone(), it["path"].clone()));
    service.keys["route"] = routes.into();
    Ok(())
}

fn is_true(text: &str) -> bool {
    text == "1" || text.eq_ignore_ascii_case("true")
}

struct Router<'a> {
    service: &'a Service,
    name: &'a str,
}

impl Router<'_> {
    fn get(&self, key: &str) -> &str {
        self.service.labels.get(&format!("{ROUTERS}{}.{key}", self.name)).map_or("", String::as_str)
    }

    fn list(&self, key: &str) -> Vec<String> {
        let items = self.get(key).split(',').map(|item| item.trim().trim_end_matches("@docker").to_ascii_lowercase());
        items.filter(|item| !item.is_empty()).collect()
    }

    fn has_label(&self, prefix: &str) -> bool {
        self.service.labels.keys().any(|name| name.starts_with(prefix))
    }

    /// One route for each host.
    fn routes(&self, warn: &dyn Fn(&str)) -> Result<Vec<Value>, String> {
        let mut redirects = false;
        for name in self.list("middlewares") {
            match HARMLESS.iter().find(|kind| self.has_label(&format!("traefik.http.middlewares.{name}.{kind}"))) {
                Some(&"redirectscheme") => redirects = true,
                Some(_) => warn(&format!("the middleware {name} is ignored")),
                None => return Err(format!("needs the middleware {name}")),
            }
        }
        if !self.get("tls.options").is_empty() {
            return Err("has tls.options".into());
        }
        let entries = self.list("entrypoints");
        let has_entry = |usual: &[&str]| entries.iter().any(|entry| usual.contains(&&**entry));
        if !entries.is_empty() && !has_entry(&PLAIN) && !has_entry(&SECURE) {
            return Err(format!("has the entry point {}, which may not be public", entries[0]));
        }
        let has_tls = is_true(self.get("tls")) || self.has_label(&format!("{ROUTERS}{}.tls.", self.name));
        let is_plain = !has_tls && has_entry(&PLAIN) && !has_entry(&SECURE);
        if redirects && !has_tls && !has_entry(&SECURE) {
            return Ok(Vec::new());
        }
        let (hosts, path) = hosts_and_path(self.get("rule")).ok_or("has a rule other than hosts and a path prefix")?;
        let port = self.port()?;
        let route = |host| json!({ "hosts": [host], "path": path, "port": port, "tls": is_plain.then_some(false) });
        Ok(hosts.into_iter().map(route).collect())
    }

    fn port(&self) -> Result<u16, String> {
        let named = self.list("service");
        let settings = |key: &'static str| {
            let is_meant = |label: &str| {
                let parts =
                    label.strip_prefix("traefik.http.services.").and_then(|it| it.split_once(".loadbalancer.server."));
                parts.is_some_and(|(name, own)| own == key && named.iter().all(|it| it == name))
            };
            Vec::from_iter(self.service.labels.iter().filter(|(label, _)| is_meant(label)).map(|(_, value)| value))
        };
        if settings("scheme").iter().any(|scheme| *scheme != "http") {
            return Err("calls its service with another scheme than http".into());
        }
        if self.service.keys["network"].is_null() {
            return Err("leads to the network of the host".into());
        }
        let published =
            self.service.keys["ports"].as_array().into_iter().flatten().filter(|it| it["protocol"].is_null());
        let published = published.filter_map(|port| port["container"].as_u64()?.try_into().ok());
        let port = match settings("port")[..] {
            [only] => only.parse().ok(),
            // Traefik takes the lowest, too.
            [] if named.is_empty() => published.chain(self.service.exposed.iter().copied()).min(),
            _ => None,
        };
        port.ok_or_else(|| "has no single loadbalancer.server.port".into())
    }
}

/// Reads a rule that has alternative hosts, and at most one path prefix for all of them.
fn hosts_and_path(text: &str) -> Option<(Vec<String>, Option<String>)> {
    let mut hosts = None;
    let mut path = None;
    let mut text = text.trim();
    while let Some(inner) = enclosed(text) {
        text = inner.trim();
    }
    for part in text.split("&&").map(str::trim) {
        let rule = rule::parse(part).ok()?;
        // && binds more tightly than ||.
        if part.contains('!') || part.contains("||") && part != text && enclosed(part).is_none() {
            return None;
        }
        match &rule.conditions[..] {
            [] if hosts.is_none() => hosts = Some(rule.hosts),
            [only] if rule.hosts.is_empty() && path.is_none() => {
                let [prefix]: [String; 1] = serde_json::from_str(only.strip_prefix("PathPrefix")?).ok()?;
                path = Some(prefix.trim_end_matches('/').to_owned());
            }
            _ => return None,
        }
    }
    Some((hosts?, path.filter(|path| !path.is_empty())))
}

/// What is inside the parentheses around a whole rule.
fn enclosed(text: &str) -> Option<&str> {
    text.strip_prefix('(')?.strip_suffix(')').filter(|inner| rule::parse(inner).is_ok())
}
