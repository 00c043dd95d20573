//! `cairn route`.

pub(crate) mod proxy;

use std::collections::BTreeSet;

use cairn_model::proto::v1::change_routes::Change;
use cairn_model::proto::v1::route_status::Tls;
use cairn_model::proto::v1::{DomainGrant, ListRoutesReply, RouteStatus};
use cairn_model::rules::namespace;
use cairn_model::rules::route::is_within;
use cairn_operate::route::{POLL, POLLS_MAX};
use cairn_sdk::client::Client;
use clap::{Args, Subcommand};
use serde::Serialize;

use crate::units::time_text;
use crate::{Connection, Failure, Output, output};

/// The commands for routes.
#[derive(Subcommand)]
pub enum RouteCommand {
    /// List the routes with their jobs, healthy instances and certificates
    List,
    /// List the domains that are granted to namespaces
    Grants,
    /// Let a namespace route a domain and all names below it; other namespaces then cannot
    #[command(after_help = "Example:\n  cairn route grant example.org shop")]
    Grant(Grant),
    /// Take a domain from a namespace; its present routes stay
    #[command(after_help = "Example:\n  cairn route revoke example.org shop")]
    Revoke(Grant),
    /// Try to get a host's certificate now, and wait for the result
    ///
    /// A host gets at most four attempts in 65 minutes, and none while its CA has asked for a pause.
    #[command(after_help = "Example:\n  cairn route retry shop.example.org")]
    Retry {
        /// Host name of a route
        host: String,
    },
}

/// A domain and a namespace.
#[derive(Args)]
pub struct Grant {
    /// Domain, such as shop.example.org
    domain: String,
    /// Name of the namespace
    #[arg(value_name = "NAMESPACE")]
    to: String,
}

impl RouteCommand {
    /// Returns the exit status.
    pub(crate) async fn run(&self, connection: &Connection) -> Result<i32, Failure> {
        let client = connection.client()?;
        match self {
            Self::List => list(&client.list_routes().await?, connection.output),
            Self::Grants => {
                let grants = client.list_routes().await?.grants;
                let rows = Vec::from_iter(grants.iter().map(|it| vec![&it.domain, &it.namespace]));
                match connection.output {
                    Output::Json => output::json_list(
                        grants.iter().map(|it| GrantView { domain: &it.domain, namespace: &it.namespace }),
                    ),
                    output => output::table(output, &["DOMAIN", "NAMESPACE"], &rows),
                }
            }
            Self::Grant(grant) => grant.change(&client.in_namespace(""), true, connection.output).await?,
            Self::Revoke(grant) => grant.change(&client.in_namespace(""), false, connection.output).await?,
            Self::Retry { host } => {
                return retry(&client.in_namespace(""), &host.to_ascii_lowercase(), connection.output).await;
            }
        }
        Ok(0)
    }
}

#[derive(Serialize)]
struct GrantView<'a> {
    domain: &'a str,
    namespace: &'a str,
}

impl Grant {
    async fn change(&self, client: &Client, is_granted: bool, output: Output) -> Result<(), Failure> {
        let grant = DomainGrant { domain: self.domain.to_ascii_lowercase(), namespace: self.to.clone() };
        client
            .change_routes(if is_granted { Change::Grant(grant.clone()) } else { Change::Revoke(grant.clone()) })
            .await?;
        let DomainGrant { domain, namespace } = &grant;
        let verb = if is_granted { "granted to" } else { "taken from" };
        let words = format_args!("{domain} is {verb} namespace {namespace}");
        output::told(output, &GrantView { domain, namespace }, &[domain, namespace], words);
        for claim in client.list_routes().await?.routes.into_iter().flat_map(|route| route.claim) {
            if is_within(&claim.host, domain) && (namespace::of(&claim.job) == namespace) != is_granted {
                tell!("warning: job {} keeps its route for {}", claim.job, claim.name());
            }
        }
        Ok(())
    }
}

#[derive(Serialize)]
struct RouteView<'a> {
    url: &'a str,
    host: String,
    path: String,
    job: String,
    healthy: u32,
    wanted: u32,
    certificate: &'static str,
    expires_ms: Option<u64>,
    problem: Option<&'a str>,
}

impl<'a> RouteView<'a> {
    fn new(route: &'a RouteStatus) -> Self {
        let claim = route.claim.clone().unwrap_or_default();
        Self {
            url: &route.url,
            host: claim.host,
            path: claim.path,
            job: claim.job,
            healthy: route.healthy,
            wanted: route.wanted,
            certificate: source(route),
            expires_ms: (route.expires_ms > 0).then_some(route.expires_ms),
            problem: output::non_empty(&route.problem),
        }
    }
}

fn source(route: &RouteStatus) -> &'static str {
    match route.tls() {
        Tls::None => "none",
        Tls::Acme => "acme",
        Tls::Own => "own",
    }
}

fn list(reply: &ListRoutesReply, output: Output) {
    let row = |route: &RouteStatus| {
        let expiry = match route.expires_ms {
            0 if route.tls() == Tls::None => "-".into(),
            0 => "missing".into(),
            millis => time_text(millis),
        };
        let job = route.claim.clone().unwrap_or_default().job;
        vec![route.url.clone(), job, format!("{} of {}", route.healthy, route.wanted), source(route).into(), expiry]
    };
    if output == Output::Json {
        output::json_list(reply.routes.iter().map(RouteView::new));
    } else {
        let rows = Vec::from_iter(reply.routes.iter().map(row));
        output::table(output, &["URL", "JOB", "HEALTHY", "CERTIFICATE", "EXPIRES"], &rows);
    }
    if reply.proxies == 0 && !reply.routes.is_empty() {
        tell!("warning: no proxy is running, so no route is served; see: cairn proxy enable --help");
    }
    for problem in BTreeSet::from_iter(reply.routes.iter().map(|route| &route.problem).filter(|it| !it.is_empty())) {
        tell!("warning: {}", output::one_line(problem));
    }
}

async fn retry(client: &Client, host: &str, output: Output) -> Result<i32, Failure> {
    client.change_routes(Change::Retry(host.into())).await?;
    let mut reply = ListRoutesReply::default();
    for _ in 0..POLLS_MAX {
        reply = client.list_routes().await?;
        reply.routes.retain(|route| route.claim.as_ref().is_some_and(|claim| claim.host == host && claim.is_ordered()));
        if !reply.routes.iter().any(|route| route.is_ordering) {
            break;
        }
        client.pause(POLL).await;
    }
    list(&reply, output);
    Ok(reply.routes.iter().any(|route| route.expires_ms == 0 || !route.problem.is_empty()).into())
}
