//! What a path of the ingress asks for.

use std::time::Duration;

use cairn_model::proto::v1::{HandlerName, InvocationName};
use http::Method;
use percent_encoding::percent_decode_str;

/// A request's meaning.
#[derive(Debug, PartialEq)]
pub(super) enum Route {
    Health,
    /// Registers the deployment that the body names.
    Deploy,

    Call {
        target: HandlerName,
        is_send: bool,
    },
    /// Without a name, the body has it.
    Read {
        name: Option<InvocationName>,
        wanted: Wanted,
    },
    Awakeable {
        id: String,
        resolves: bool,
    },
    Cancel {
        id: String,
    },
    /// As on the admin port.
    Manage {
        id: String,
        verb: String,
    },
}

/// What a caller wants to know of an invocation.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Wanted {
    /// Its result, however long that takes.
    Attach,
    /// Its result, if it has ended.
    Output,
    Status,
    Id,
}

impl Wanted {
    fn named(verb: &str) -> Self {
        match verb {
            "attach" => Self::Attach,
            "output" => Self::Output,
            "status" => Self::Status,
            _ => Self::Id,
        }
    }
}

/// An HTTP status, and why.
pub(super) type Refusal = (u16, String);

/// The decoded segments. `/restate/call/…` and `/restate/send/…` become the shorter paths that mean the same.
pub(super) fn segments(path: &str) -> Result<Vec<String>, Refusal> {
    let decode = |segment| percent_decode_str(segment).decode_utf8().map(String::from);
    let (path, last) = match (path.strip_prefix("/restate/call/"), path.strip_prefix("/restate/send/")) {
        (Some(target), _) => (target, None),
        (_, Some(target)) => (target, Some("send")),
        _ => (path.strip_prefix('/').unwrap_or(path), None),
    };
    path.split('/').chain(last).map(decode).collect::<Result<_, _>>().map_err(|_| (400, "the path is not UTF-8".into()))
}

/// `has_keys` says of a service whether it is an object or a workflow; `None` if there is none.
pub(super) fn parse(method: &Method, path: &[String], has_keys: Option<bool>) -> Result<Route, Refusal> {
    let path: Vec<&str> = path.iter().map(String::as_str).collect();
    let target = |service: &str, key: &str, handler: &str| HandlerName {
        service: service.into(),
        key: key.into(),
        handler: handler.into(),
    };
    let result = |id: &str, target, once: &str, verb| {
        (
            Route::Read {
                name: Some(InvocationName { id: id.into(), target, idempotency_key: once.into() }),
                wanted: Wanted::named(verb),
            },
            &[Method::GET][..],
        )
    };
    const POST: &[Method] = &[Method::POST];
    const CALL: &[Method] = &[Method::POST, Method::GET];
    let (route, methods) = match (&path[..], has_keys) {
        (["restate", "health"], _) => (Route::Health, &[Method::GET][..]),
        (["deployments"], _) => (Route::Deploy, POST),
        (["invocations", id, "cancel"], _) if method == Method::PATCH => {
            (Route::Cancel { id: (*id).into() }, &[Method::PATCH][..])
        }
        (["restate", "a" | "awakeables", id, verb @ ("resolve" | "reject")], _) => {
            (Route::Awakeable { id: (*id).into(), resolves: *verb == "resolve" }, POST)
        }
        (["restate", "invocation", id, "cancel"], _) => (Route::Cancel { id: (*id).into() }, POST),
        (["invocations", id, verb], _) if method == Method::PATCH => {
            (Route::Manage { id: (*id).into(), verb: (*verb).into() }, &[Method::PATCH][..])
        }
        (["restate", verb @ ("attach" | "output" | "status" | "lookup")], _) => {
            (Route::Read { name: None, wanted: Wanted::named(verb) }, POST)
        }
        (
            ["restate", "invocation", id, verb @ ("attach" | "output" | "status")]
            | ["restate", verb @ ("attach" | "output" | "status"), id],
            _,
        ) => result(id, None, "", *verb),
        (["restate", "invocation", service, handler, once, verb @ ("attach" | "output" | "status")], _) => {
            result("", Some(target(service, "", handler)), once, *verb)
        }
        (["restate", "invocation", service, key, handler, once, verb @ ("attach" | "output" | "status")], _) => {
            result("", Some(target(service, key, handler)), once, *verb)
        }
        (["restate", "workflow", service, key, verb @ ("attach" | "output" | "status")], _) => {
            result("", Some(target(service, key, "")), "", *verb)
        }
        (["restate", "scope", ..], _) => return Err((501, "scopes are not supported".into())),
        (["restate", ..] | [""] | [], _) => {
            return Err((
                404,
                "there is no such route; a call is POST /SERVICE/HANDLER, or /OBJECT/KEY/HANDLER".into(),
            ));
        }
        ([service, ..], None) => {
            return Err((
                404,
                format!(
                    "there is no service \"{:.100}\"; see: cairn deployment list",
                    service.escape_debug().to_string()
                ),
            ));
        }
        ([service, handler, rest @ ..], Some(false)) if matches!(rest, [] | ["send"]) => {
            (Route::Call { target: target(service, "", handler), is_send: !rest.is_empty() }, CALL)
        }
        ([service, key, handler, rest @ ..], Some(true)) if matches!(rest, [] | ["send"]) => {
            (Route::Call { target: target(service, key, handler), is_send: !rest.is_empty() }, CALL)
        }
        ([service, ..], Some(has_keys)) => {
            let key = if has_keys { "/KEY" } else { "" };
            return Err((400, format!("a call of {service} is /{service}{key}/HANDLER, and /send may follow")));
        }
    };
    if methods.contains(method) {
        Ok(route)
    } else {
        Err((405, format!("this route takes {}, not {method}", methods[0])))
    }
}

/// The `delay` of a query, such as `10s`, `1h 30m` or `PT10S`.
pub(super) fn delay(query: &str) -> Result<Option<Duration>, Refusal> {
    let mut pairs = form_urlencoded::parse(query.as_bytes());
    let is_known = |name: &str| ["delay", "delaysec"].contains(&name);
    let Some((name, text)) = pairs.find(|(name, _)| is_known(name)) else { return Ok(None) };
    let span = match &*name {
        "delaysec" => text.parse().ok().map(Duration::from_secs),
        // The Python SDK's ingress client sends milliseconds without a unit.
        _ if let Ok(millis) = text.parse() => Some(Duration::from_millis(millis)),
        _ => text
            .parse::<jiff::Span>()
            .ok()
            .and_then(|span| span.to_duration(jiff::SpanRelativeTo::days_are_24_hours()).ok()?.try_into().ok()),
    };
    span.map(Some).ok_or_else(|| (400, format!("{name}={text:.100} is not a span of time, such as 500ms, 10s or PT1H")))
}
