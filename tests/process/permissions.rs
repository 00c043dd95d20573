//! Makes every call as every kind of principal, and compares the outcomes with the table in `permissions.txt`.

use std::collections::BTreeSet;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::sync::LazyLock;

use cairn::io::Channel;
use cairn::proto::descriptors;
use cairn_node::api::gateway::{Dynamic, Method, of_json, to_json};
use futures_util::{StreamExt as _, stream};
use serde_json::{Value, json};

use super::running::{PATIENCE, text, until};
use super::secured::{CLUSTER_TOKEN, Secured};
use super::users::told;

static TABLE: LazyLock<String> = LazyLock::new(|| {
    fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/process/permissions.txt")).unwrap()
});

/// How the protocols say that a caller may not. Any other answer means that the call has passed authorization.
const REFUSALS: [&str; 10] = [
    "Unauthenticated: ",
    "PermissionDenied: ",
    "etcdserver: user name is empty",
    "etcdserver: permission denied",
    "the user may not do that",
    "AUTH_DENIED",
    "AUTH_USER_MISSING",
    "only the leader",
    "HTTP/1.1 401",
    "HTTP/1.1 403",
];

/// A line of the table.
struct Row {
    /// `/service/Method`, or `VERB /route`.
    call: &'static str,
    request: &'static str,
    allowed: &'static str,
}

fn rows() -> Vec<Row> {
    let row = |line: &'static str| {
        let (asked, allowed) = line.rsplit_once("=>").unwrap_or_else(|| panic!("not a row: {line}"));
        let (call, request) = asked.split_at(asked.find('{').unwrap_or(asked.len()));
        Row { call: call.trim(), request: request.trim(), allowed: allowed.trim() }
    };
    TABLE.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).map(row).collect()
}

#[test]
fn every_call_has_a_row() {
    let rows = rows();
    let mut missing = Vec::new();
    for method in descriptors().services().flat_map(|service| service.methods().collect::<Vec<_>>()) {
        let call = format!("/{}/{}", method.parent_service().full_name(), method.name());
        missing.extend(rows.iter().all(|row| row.call != call).then_some(call));
    }
    for (call, message) in [("/cairn.v1.Store/Execute", "Command"), ("/cairn.v1.Store/Query", "QueryRequest")] {
        let message = descriptors().get_message_by_name(&format!("cairn.v1.{message}")).unwrap();
        for kind in message.oneofs().find(|oneof| oneof.name() == "kind").unwrap().fields() {
            let start = format!(r#"{{"{}":"#, kind.name());
            missing
                .extend(rows.iter().all(|row| row.call != call || !row.request.starts_with(&start)).then_some(start));
        }
    }
    let routes = routes();
    assert!(routes.len() > 20, "{routes:?}");
    for (verb, pattern) in routes {
        let fits = |row: &Row| {
            let path = row.call.strip_prefix(&verb).unwrap_or_default().trim().split('?').next().unwrap_or_default();
            let (given, wanted): (Vec<_>, Vec<_>) = (path.split('/').collect(), pattern.split('/').collect());
            given.len() == wanted.len()
                && given.iter().zip(wanted).all(|(it, wanted)| wanted.starts_with('{') || *it == wanted)
        };
        missing.extend((!rows.iter().any(fits)).then(|| format!("{verb} {pattern}")));
    }
    assert!(missing.is_empty(), "tests/process/permissions.txt has no row for {missing:#?}");
}

/// The verbs and patterns of all HTTP routes. They have no descriptors, so they are read from the sources.
fn routes() -> BTreeSet<(String, String)> {
    fn sources(dir: &Path) -> String {
        let mut all = String::new();
        for entry in fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                all += &sources(&path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                all += &fs::read_to_string(&path).unwrap();
            }
        }
        all
    }
    let all = sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("crates"));
    let literal = |text: &str| text.split('"').nth(1).unwrap().replace("{{", "{").replace("}}", "}");
    let constant = |name: &str| Some(literal(&all[all.find(&format!(r#"const {name}: &str = "/"#))?..]));
    let mut routes = BTreeSet::new();
    for (path, handlers) in all.split(".route(").skip(1).filter_map(|rest| rest.lines().next()?.split_once(", ")) {
        // The gateway's routes are in its tables.
        let Some(pattern) = (if path.contains('"') { Some(literal(path)) } else { constant(path) }) else { continue };
        let verbs =
            ["get", "post", "put", "patch", "delete"].into_iter().filter(|it| handlers.contains(&format!("{it}(")));
        routes.extend(verbs.map(|verb| (verb.to_uppercase(), pattern.clone())));
    }
    let table =
        fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/crates/node/src/api/http/rest/mod.rs")).unwrap();
    routes.extend(
        table
            .split('"')
            .filter_map(|it| it.split_once(" /v1/"))
            .map(|(verb, path)| (verb.into(), format!("/v1/{path}"))),
    );
    routes.extend(all.split(r#"("/ui/api/"#).skip(1).map(|it| ("POST".into(), literal(&format!(r#""/ui/api/{it}"#)))));
    routes
}

/// A node, as the tests reach it.
pub struct Target {
    address: String,
    pub channel: Channel,
    pub runtime: tokio::runtime::Runtime,
}

impl Target {
    pub fn new(address: &str) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let channel =
            runtime.block_on(async { cairn::os::client_io(None).unwrap().network.connect(&address.parse().unwrap()) });
        Self { address: address.into(), channel, runtime }
    }

    /// The first message of the answer, or the error, as text.
    pub fn call(&self, call: &str, request: &str, token: &str) -> String {
        let Some((service, name)) = call.strip_prefix('/').and_then(|call| call.split_once('/')) else {
            return self.http(call, request, token);
        };
        let method =
            descriptors().get_service_by_name(service).unwrap().methods().find(|it| it.name() == name).unwrap();
        let message = of_json(&method.input(), request.as_bytes()).unwrap_or_else(|it| panic!("{request}: {it}"));
        // A conversation stays open, and `exec` waits for a second message.
        let is_open = method.is_client_streaming() && method.is_server_streaming();
        let rest = stream::iter([message.clone()]).chain(stream::pending()).take(if is_open { 2 } else { 0 });
        let mut request = tonic::Request::new(stream::iter([message]).chain(rest));
        if !token.is_empty() {
            request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
        }
        let mut client = tonic::client::Grpc::new(self.channel.clone());
        let answer = async {
            client.ready().await.unwrap();
            client
                .streaming(request, call.parse().unwrap(), Dynamic(method.output()))
                .await?
                .into_inner()
                .message()
                .await
        };
        match self.runtime.block_on(async { tokio::time::timeout(PATIENCE, answer).await }).expect(call) {
            Ok(message) => message.map(|message| text(&to_json(&message))).unwrap_or_default(),
            Err(status) => format!("{:?}: {}", status.code(), status.message()),
        }
    }

    /// The head of the answer, and the start of its body.
    pub fn http(&self, call: &str, body: &str, token: &str) -> String {
        let mut socket = TcpStream::connect(&self.address).unwrap();
        let token = if token.is_empty() { String::new() } else { format!("Authorization: Bearer {token}\r\n") };
        let head =
            format!("{call} HTTP/1.1\r\nHost: cairn\r\nConnection: close\r\n{token}Content-Length: {}", body.len());
        socket.set_read_timeout(Some(PATIENCE)).unwrap();
        socket.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).unwrap();
        let (mut answer, mut piece) = (String::new(), [0; 4096]);
        while answer.split_once("\r\n\r\n").is_none_or(|(_, body)| body.is_empty()) {
            match socket.read(&mut piece).expect(call) {
                0 => break,
                len => answer += &text(&piece[..len]),
            }
        }
        answer
    }

    fn json(&self, call: &str, request: &Value, token: &str) -> Value {
        let answer = self.call(call, &request.to_string(), token);
        serde_json::from_str(&answer).expect(&answer)
    }

    fn log_in(&self, name: &str) -> String {
        let answer = self.json("/etcdserverpb.Auth/Authenticate", &json!({ "name": name, "password": name }), "");
        answer["token"].as_str().unwrap().into()
    }
}

/// Creates what the table's heading describes, and returns each principal with its token.
fn principals(cluster: &Secured, server: &Target, join: &str) -> Vec<(&'static str, String)> {
    let root = cluster.root();
    for line in ["namespace create team", "namespace create other", "auth role add keys"] {
        root.does(line);
    }
    root.does("auth role grant keys readwrite k --prefix");
    for part in ["workflows", "actors", "tuples", "executors"] {
        root.does(&format!("auth role grant keys readwrite /cairn/{part}/ --prefix"));
    }
    for (user, role) in [("root", "root"), ("user", "keys")] {
        let add = [
            "auth",
            "user",
            "add",
            user,
            "--endpoints",
            &cluster.server.address,
            "--token-file",
            &cluster.path("token"),
        ];
        assert!(told(&add, user).status.success());
        root.does(&format!("auth user grant {user} {role}"));
    }
    root.does("auth enable");
    root.does("task submit -n team --name running --role keys -- echo $CAIRN_TOKEN; exec sleep 600");
    until("the attempt has its token", || !root.runs("task logs 1").stdout.is_empty());
    let attempt = root.does("task logs 1");
    root.does("run -n team -- true");
    // Listing leases is refused only while a key is leased, and the keys of locks expire during a slow run.
    root.does("lease grant 3600 --id abc");
    root.does("kv put k-leased value --lease abc");
    server.json("/v3electionpb.Election/Campaign", &json!({ "name": "a2U=", "value": "MQ==" }), CLUSTER_TOKEN);
    let asked = json!({ "uuid": "AAAAAAAAAAAAAAAAAAAAAA==", "address": "127.0.0.1:1", "role": "MEMBER_ROLE_WORKER" });
    let joined = server.json("/cairn.v1.Cluster/Join", &asked, join);
    assert_eq!(joined["id"], "3");
    let revoked = root.json("token create --role root");
    root.does(&format!("token revoke {}", revoked["id"]));
    let tokens = [
        ("nobody", String::new()),
        ("revoked", revoked["token"].as_str().unwrap().into()),
        ("join", join.into()),
        ("worker", joined["credential"]["outgoing"].as_str().unwrap().into()),
        ("to-worker", joined["credential"]["incoming"].as_str().unwrap().into()),
        ("metrics", root.does("token create --role cairn:metrics")),
        ("dashboard", root.does("token create --role cairn:dashboard")),
        ("user", server.log_in("user")),
        ("attempt", attempt),
        ("other", cluster.role("other", "other", "deploy,exec").token),
        ("view", cluster.role("view", "team", "view").token),
        ("deploy", cluster.role("deploy", "team", "deploy").token),
        ("exec", cluster.role("exec", "team", "exec").token),
        ("root", server.log_in("root")),
        ("cluster", CLUSTER_TOKEN.into()),
    ];
    tokens.map(|(name, token): (_, String)| (name, token.trim().to_owned())).into()
}

/// A list of principals with its groups written out.
fn expand(list: &str) -> BTreeSet<&str> {
    let group = |name: &str| TABLE.lines().find_map(|line| line.strip_prefix(&format!("# {name} = ")));
    list.split_whitespace().flat_map(|name| group(name).map_or_else(|| [name].into(), expand)).collect()
}

/// A server that dies if it allocates more than 1.5 GiB. The allocator reserves 1 GiB of that at once.
pub fn capped_server() -> Secured {
    let cluster = Secured::start(&["--role", "server"]);
    let capped = std::process::Command::new("prlimit")
        .args(["--core=0", "--data=1610612736", "--pid", &cluster.server.child.id().to_string()])
        .status();
    assert!(capped.unwrap().success());
    cluster
}

#[test]
fn each_principal_may_do_what_the_table_says() {
    let cluster = capped_server();
    let join = cluster.root().does("token create --worker");
    let worker = cluster.worker("w", Some(&join));
    let (server, worker) = (Target::new(&cluster.server.address), Target::new(&worker.address));
    let mut principals = principals(&cluster, &server, join.trim());
    let id = server.json("/cairn.v1.Cluster/Status", &json!({}), CLUSTER_TOKEN)["cluster_id"].clone();
    let mut wrong = Vec::new();
    for Row { call, request, allowed } in rows() {
        let on_worker = match call {
            "GET /metrics" => "metrics dashboard root",
            "/cairn.v1.Cluster/Status" | "/etcdserverpb.Auth/Authenticate" => "STATUS",
            _ if allowed == "ALL" && !call.contains("/ui") => "ALL",
            _ => "",
        };
        // HTTP/2 closes a connection on which a thousand requests went on after their refusal.
        let (server, worker) = (Target::new(&server.address), Target::new(&worker.address));
        let routes = Method::all().filter(|method| method.call == call).map(|method| format!("POST {}", method.path));
        let ways = routes.map(|route| (&server, route, allowed));
        for (target, call, allowed) in ways.chain([(&server, call.into(), allowed), (&worker, call.into(), on_worker)])
        {
            for at in 0..principals.len() {
                let (name, token) = &principals[at];
                // Each call takes a lock of its own.
                let unique = format!("{at:02}{:02}", call.len());
                let filled = request.replace("$WHO", &unique).replace("$CLUSTER", id.as_str().unwrap());
                let answer = target.call(&call, &filled, token);
                let is_allowed = !REFUSALS.iter().any(|refusal| answer.contains(refusal));
                if is_allowed != expand(allowed).contains(name) {
                    let node = if target.address == server.address { "server" } else { "worker" };
                    wrong.push(format!("{node}: {call} {request} as {name}: {answer:.200}").replace("\r\n", " "));
                }
                if is_allowed && call.to_lowercase().contains("disable") {
                    cluster.root().does("auth enable");
                    let users = principals.iter_mut().filter(|(name, _)| ["user", "root"].contains(name));
                    users.for_each(|(name, token)| *token = server.log_in(name));
                }
            }
        }
    }
    cluster.root().does("task stop 1");
    assert!(wrong.is_empty(), "these calls differ from permissions.txt:\n{}", wrong.join("\n"));
}
