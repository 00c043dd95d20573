//! The routes of Restate's admin API that register and list deployments, and that manage one invocation.

use std::collections::BTreeMap;

use bytes::Bytes;
use cairn_model::ids::Address;
use cairn_model::proto::v1::change_run::Change;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::list_deployments_reply::Listed;
use cairn_model::proto::v1::{
    AddDeploymentReply, AddDeploymentRequest, CancelRun, ChangeDeployment, ChangeRun, DeleteRun, DurableService,
    InvocationName, ListDeployments, PauseRun, RemoveDeployment, ResumeRun, change_deployment, reply,
};
use cairn_model::rules::workflow::object::parse_deployment;
use cairn_server::{Caller, ReadOptions};
use cairn_state::workflow::object;
use http::request::Parts;
use serde::Deserialize;
use serde_json::{Value, json};
use tonic::body::Body;

use super::route::Refusal;
use super::{Answer, Ingress, Port, catalog, document, parsed, refused, respond, unserved};
use crate::api::authorization;
use crate::api::grpc::deployments;

/// The release of Restate whose answers these follow. Its command line warns of an old server.
const LIKE: &str = "1.8.1";
/// The handlers in one answer, each of about 500 bytes.
const HANDLERS_MAX: usize = 65_536;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Registration {
    uri: String,
    arn: Option<String>,
    additional_headers: Option<BTreeMap<String, String>>,
    use_http_11: bool,
    force: Option<bool>,
    dry_run: bool,
    /// Dropping a handler is always allowed.
    #[serde(rename = "breaking")]
    _breaking: bool,
    /// Restate's command line adds this by itself in CI.
    #[serde(rename = "metadata")]
    _metadata: Option<serde::de::IgnoredAny>,
}

fn parameter(parts: &Parts, name: &str) -> Option<String> {
    form_urlencoded::parse(parts.uri.query()?.as_bytes()).find(|(found, _)| found == name).map(|(_, text)| text.into())
}

fn missing(what: &str, name: &str) -> Refusal {
    (404, format!("there is no {what} \"{:.100}\"", name.escape_debug().to_string()))
}

impl Ingress {
    pub(super) async fn administer(
        &self,
        parts: &Parts,
        path: &[String],
        body: &mut Option<Body>,
        ingress: Option<&Address>,
    ) -> Answer {
        let path: Vec<&str> = path.iter().map(String::as_str).collect();
        let path = if let ["v3" | "v4", rest @ ..] = &path[..] { rest } else { &path };
        if path == ["health"] {
            return self.health().await;
        }
        let caller = authorization::caller_of(&self.server, parts, "/v1/runs").await.map_err(unserved)?;
        let found = match (parts.method.as_str(), path) {
            ("POST", ["deployments"]) => return self.deploy(parts, &self.read(body).await?.0).await,
            ("PATCH", ["invocations", id, verb]) => return self.manage(&caller, parts, id, verb).await,
            ("DELETE", ["deployments", id]) => {
                let remove = RemoveDeployment {
                    id: parse_deployment(id).map_err(|_| missing("deployment", id))?,
                    force: parameter(parts, "force").is_some_and(|it| it == "true"),
                };
                let change = Some(change_deployment::Change::Remove(remove));
                self.execute(&caller, Kind::ChangeDeployment(ChangeDeployment { change }), false).await?;
                return Ok(respond(202, "", Bytes::new()));
            }
            ("GET", ["version"]) => {
                let url = ingress.map(|address| format!("{}://{address}/", self.server.io.network.scheme()));
                json!({
                    "version": LIKE, "min_admin_api_version": 3, "max_admin_api_version": 4,
                    "ingress_endpoint": url, "features": {},
                })
            }
            ("GET", ["deployments"]) => {
                let all = self.deployments(&caller).await?.into_iter().filter_map(|it| it.deployment);
                json!({ "deployments": all.map(|it| catalog::deployment(&it, None)).collect::<Value>() })
            }
            ("GET", ["deployments", id]) => {
                let mut all = self.deployments(&caller).await?.into_iter().filter_map(|it| it.deployment);
                let it = all.find(|it| Ok(it.id) == parse_deployment(id)).ok_or_else(|| missing("deployment", id))?;
                catalog::deployment(&it, Some(&self.services(it.services.iter(), it.id)?))
            }
            ("GET", ["services", rest @ ..]) if matches!(rest, [] | [_] | [_, "handlers"]) => {
                let all = self.deployments(&caller).await?;
                let names =
                    all.iter().flat_map(|it| &it.current).filter(|name| rest.first().is_none_or(|it| it == name));
                let mut services: Vec<Value> =
                    self.services(names, 0)?.iter().map(|it| catalog::service(it, it.version)).collect();
                match rest {
                    [] => json!({ "services": services }),
                    [name, ..] if services.is_empty() => return Err(missing("service", name)),
                    [_] => services.remove(0),
                    _ => json!({ "handlers": services[0]["handlers"] }),
                }
            }
            (_, ["query"]) => {
                return Err((
                    501,
                    "SQL is not supported; use `cairn workflow` for invocations, and `cairn object` for state".into(),
                ));
            }
            (_, ["subscriptions" | "kafka-clusters", ..]) => return Err((501, "Kafka is not supported".into())),
            (_, ["limits" | "rules", ..]) => return Err((501, "scopes and limit keys are not supported".into())),
            ("POST", ["services", _, "state"]) => {
                return Err((501, "this route is not supported; use `cairn object set`".into()));
            }
            ("PATCH", ["services" | "deployments", _]) => {
                return Err((501, "this route is not supported; change the program, and register it again".into()));
            }
            (method, _) => return Err(missing("admin route", &format!("{method} {}", parts.uri.path()))),
        };
        Ok(document(200, &found))
    }

    /// The deployments that the caller may view.
    async fn deployments(&self, caller: &Caller) -> Result<Vec<Listed>, Refusal> {
        let mut all: Vec<Listed> = Vec::new();
        loop {
            let after = all.last().and_then(|last| last.deployment.as_ref()).map_or(0, |last| last.id);
            let options = ReadOptions { serializable: false, deadline: self.server.deadline_in(None) };
            let page = self
                .server
                .read(options, caller, ListDeployments { after })
                .await
                .map_err(unserved)?
                .1
                .map_err(refused)?;
            all.extend(page.deployments);
            if !page.has_more {
                return Ok(all);
            }
        }
    }

    fn services<'a>(
        &self,
        names: impl Iterator<Item = &'a String>,
        deployment: u32,
    ) -> Result<Vec<DurableService>, Refusal> {
        let (mut all, mut handlers) = (Vec::new(), 0);
        for name in names {
            all.extend(
                self.view(|rows| object::service_at(rows, name, deployment))?
                    .inspect(|it| handlers += it.handlers.len()),
            );
            if handlers > HANDLERS_MAX {
                return Err((400, format!("the services have over {HANDLERS_MAX} handlers; ask for one by its name")));
            }
        }
        Ok(all)
    }

    pub(super) async fn deploy(&self, parts: &Parts, body: &[u8]) -> Answer {
        let (server, deadline) = (&self.server, self.server.deadline_in(None));
        let caller = authorization::caller_of(server, parts, "/cairn.v1.Deployments/Add").await;
        let caller =
            caller.map_err(|status| (unserved(status).0, "adding a deployment needs the role root".to_owned()))?;
        let it: Registration = parsed(body)?;
        if it.arn.is_some() {
            return Err((501, "AWS Lambda is not supported".into()));
        }
        // The empty line makes an empty map remove the headers.
        let lines = |all: BTreeMap<_, _>| {
            all.iter().map(|(name, text)| format!("{name}: {text}")).chain([String::new()]).collect()
        };
        let asked = AddDeploymentRequest {
            url: it.uri,
            is_http1: it.use_http_11,
            headers: it.additional_headers.map_or(Vec::new(), lines),
            force: it.force == Some(true),
            ..Default::default()
        };
        let added = if it.dry_run {
            let put = deployments::examine(server, deadline, asked).await.map_err(unserved)?;
            let mut found = put.deployment.unwrap_or_default();
            let is_new = found.id == 0;
            if is_new {
                found.id =
                    server.reader.shared_view().map_or(0, |view| object::counters(&view.0).deployments_added) + 1;
            }
            AddDeploymentReply { deployment: Some(found), is_new, services: put.services }
        } else {
            deployments::add(server, (&caller, deadline), asked).await.map_err(unserved)?
        };
        let deployment = added.deployment.unwrap_or_default();
        let names: Value = added.services.iter().map(|service| json!({ "name": service.name })).collect();
        let answer = match self.port {
            Port::Calls { .. } => json!({ "id": deployment.id.to_string(), "services": names }),
            Port::Admin { .. } => catalog::deployment(&deployment, Some(&added.services)),
        };
        Ok(document(if added.is_new { 201 } else { 200 }, &answer))
    }

    pub(super) async fn manage(&self, caller: &Caller, parts: &Parts, id: &str, verb: &str) -> Answer {
        let (_, row) =
            self.find(caller, InvocationName { id: id.into(), ..Default::default() }, (false, false)).await?;
        let has_begun = object::is_admitted(&self.run_of(&row)?);
        let (change, status) = match verb {
            "purge" => (Change::Delete(DeleteRun {}), 200),
            "cancel" | "kill" | "pause" | "resume" if row.outcome.is_some() => {
                return Err((409, format!("{id} has ended")));
            }
            "cancel" => (Change::Cancel(CancelRun { force: false }), if has_begun { 202 } else { 200 }),
            "kill" => (Change::Cancel(CancelRun { force: true }), 200),
            "pause" => (Change::Pause(PauseRun {}), 202),
            "resume" if !has_begun => {
                return Err((425, format!("{id} has not begun: it waits for its time or its object")));
            }
            "resume"
                if parts.uri.query().is_some_and(|it| !it.is_empty()) && parameter(parts, "deployment").is_none() =>
            {
                return Err((400, "resume takes only the parameter deployment".into()));
            }
            "resume" => {
                let to = parameter(parts, "deployment").map(|it| it.to_lowercase()).filter(|it| it != "keep");
                let deployment = to.map(|it| parse_deployment(&it)).transpose().map_err(|why| (400, why))?;
                (Change::Resume(ResumeRun { deployment, version: None }), 200)
            }
            _ => {
                return Err((
                    501,
                    format!("{verb:.100} is not supported; there are cancel, kill, pause, resume and purge"),
                ));
            }
        };
        let change = ChangeRun { workflow: row.workflow, id: row.id, change: Some(change), ..Default::default() };
        let explain = |(status, why)| match (status, verb) {
            (403, "resume") => (403, format!("{why}; a move also needs deploy in the namespace")),
            _ => (status, why),
        };
        let done = self.execute(caller, Kind::ChangeRun(change), false).await.map_err(explain)?;
        let is_repeat = matches!(done, reply::Kind::ChangeRun(it) if it.is_repeat);
        Ok(respond(if is_repeat { 200 } else { status }, "", Bytes::new()))
    }
}
