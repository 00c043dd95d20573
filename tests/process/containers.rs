//! Containers, with an image that umoci builds and a registry on loopback. They need root.

use std::os::unix::fs::MetadataExt as _;

use super::secured::{CLUSTER_TOKEN, Holder, Secured};
use super::*;

/// Serves its `/www`, and says how it was stopped.
const ENTRYPOINT: &str = r#"#!/bin/sh
[ "$1" = serve ] || exec "$@"
trap 'echo stopped by USR1; exit' USR1
httpd -f -p "$PORT_HTTP" -h /www &
wait
"#;

/// A cluster, and a registry that wants a password.
struct Harbour {
    cluster: Secured,
    registry: Running,
}

impl Harbour {
    fn start(options: &[&str]) -> Self {
        let cluster = Secured::start(options);
        fs::write(cluster.path("entrypoint"), ENTRYPOINT).unwrap();
        let address = format!("127.0.0.1:{}", crate::running::free_port());
        let (store, users) = (cluster.path("registry"), cluster.path("users"));
        let settings = serde_json::json!({
            "version": "0.1",
            "storage": { "filesystem": { "rootdirectory": store } },
            "http": { "addr": address },
            "auth": { "htpasswd": { "realm": "test", "path": users } },
        });
        fs::write(cluster.path("registry.yml"), settings.to_string()).unwrap();
        cluster.shell(
            "htpasswd -Bbc users ann sesame
             mkdir -p base/bin base/etc base/www; cp $(which busybox) base/bin; install entrypoint base
             for name in $(busybox --list | grep -vx busybox); do ln -s busybox base/bin/$name; done
             echo web:x:101:102::/www: > base/etc/passwd; touch base/deleted; chown 101 base/www
             umoci init --layout oci; umoci new --image oci:base; umoci insert --image oci:base base /
             umoci insert --image oci:base --whiteout /deleted
             umoci config --image oci:base --config.user web --config.env FROM=image --config.env BOTH=image \\
                 --config.workingdir /www --config.stopsignal SIGUSR1 --config.entrypoint /entrypoint --config.cmd serve",
        );
        let mut registry = Command::new("docker-registry");
        let requests = fs::File::create(cluster.path("requests")).unwrap();
        let child = registry.args(["serve", &cluster.path("registry.yml")]).stdout(requests).stderr(Stdio::null());
        let registry = Running { child: Process::start(child), address };
        until("the registry listens", || TcpStream::connect(&registry.address).is_ok());
        cluster.root().does("kv put /secrets/registry ann:sesame");
        Self { cluster, registry }
    }

    /// Moves the tag to an image that serves `text`.
    fn push(&self, text: &str) {
        self.cluster.shell(&format!(
            "echo {text} > index.html; umoci insert --image oci:base --tag web index.html /www/index.html
             skopeo copy -q --dest-tls-verify=false --dest-creds ann:sesame oci:oci:web docker://{}/shop/web:1",
            self.registry.address
        ));
    }

    fn service(&self, image: &str, lines: &str) -> String {
        let name = format!("name = '{}/shop/web:1', credentials = '{{key:/secrets/registry}}'", self.registry.address);
        self.cluster.service(&format!("image = {{ {name}{image} }}\n{lines}"))
    }

    fn run(&self, options: &str, script: &str) -> String {
        format!("run --image oci:{}:base{options} -- {script}", self.cluster.path("oci"))
    }
}

/// The processes whose command line or environment has a text.
fn processes(text: &str) -> Vec<String> {
    let has = |pid: &String, file: &str| {
        fs::read(format!("/proc/{pid}/{file}")).is_ok_and(|it| super::text(&it).contains(text))
    };
    let pids = fs::read_dir("/proc").unwrap().filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    pids.filter(|pid| has(pid, "cmdline") || has(pid, "environ")).collect()
}

#[test]
fn an_apply_asks_once_for_a_tag_and_ignores_a_new_index() {
    let harbour = Harbour::start(&[]);
    let (cluster, root, registry) = (&harbour.cluster, harbour.cluster.root(), &harbour.registry.address);
    harbour.push("one");
    // As each build with an attestation does, it gives the tag a new index of the same image.
    let push_index = |build: u32| {
        let layout: Value = serde_json::from_str(&cluster.shell("cat oci/index.json")).unwrap();
        let is_web = |it: &&Value| it["annotations"]["org.opencontainers.image.ref.name"] == "web";
        let mut manifest = layout["manifests"].as_array().unwrap().iter().find(is_web).unwrap().clone();
        let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
        manifest["platform"] = serde_json::json!({ "os": "linux", "architecture": architecture });
        manifest["annotations"]["build"] = build.to_string().into();
        let kind = "application/vnd.oci.image.index.v1+json";
        let index = serde_json::json!({ "schemaVersion": 2, "mediaType": kind, "manifests": [manifest] });
        cluster.shell(&format!(
            "curl -sSf --noproxy '*' -u ann:sesame -X PUT -H 'Content-Type: {kind}' -d '{index}' {registry}/v2/shop/web/manifests/1
             printf %s '{index}' | sha256sum | head -c 64"
        ))
    };
    let image = format!("image = {{ name = '{registry}/shop/web:1', credentials = '{{key:/secrets/registry}}' }}");
    let add = |name: &str| apply::write(cluster, &format!("jobs/{name}"), &format!("run = '@yearly'\n{image}"));
    let apply = |options: &str| {
        let requests = || fs::read_to_string(cluster.path("requests")).unwrap().matches("GET /v2/shop/web/").count();
        let before = requests();
        let jobs = root.json(&format!("apply {}{options}", cluster.path("jobs")))["jobs"].take();
        (jobs.as_array().unwrap().iter().filter(|job| job["action"] != "none").count(), requests() - before)
    };
    push_index(1);
    add("a");
    add("b");
    assert_eq!(apply("").0, 2);
    push_index(2);
    assert_eq!(apply(""), (0, 1));
    harbour.push("two");
    add("c");
    assert_eq!(apply(" --pull missing"), (1, 0));
    assert_eq!(apply("").0, 3);
    for build in [3, 4] {
        let pinned = image.replace("web:1", &format!("web@sha256:{}", push_index(build)));
        apply::write(cluster, "jobs/a", &format!("run = '@yearly'\n{pinned}"));
        assert_eq!(apply("").0, 0);
    }
    // The tag of an earlier version needs no registry either. It has the same content here, so no job changes.
    for name in ["a", "b", "c"] {
        fs::write(cluster.path("edited.toml"), root.does(&format!("job export {name}")).replace("web:1", "web:2"))
            .unwrap();
        let output = root.runs(&format!("job run {}", cluster.path("edited.toml")));
        assert!(text(&output.stderr).contains("web:2 still has the content of"), "{output:?}");
        add(name);
    }
    assert_eq!(apply(" --pull missing"), (0, 0));
}

#[test]
fn an_image_is_pinned_run_updated_and_rolled_back() {
    let harbour = Harbour::start(&[]);
    let (cluster, root) = (&harbour.cluster, harbour.cluster.root());
    harbour.push("one");
    root.does("kv put /secrets/db hidden-in-memory");
    let lines = "volumes = ['data']\nmounts.data = '/var/data/'\nhealth.exec = ['sh', '-c', 'sleep 600 & test -f /www/index.html']
                 env = { BOTH = 'job', DB = '{key:/secrets/db}' }";
    root.does(&harbour.service("", lines));
    until("it serves", || shipping::get(root.ports("web")[0], "/").is_ok_and(|answer| answer == "200 one"));
    let inside =
        root.does("task exec web/0 -- echo $(id -u):$(id -g) $PWD $FROM $BOTH $DB $(cat /proc/1/comm) $(ls /deleted)");
    assert_eq!(inside, "101:102 /www image job hidden-in-memory init\n");
    root.does(
        "task exec web/0 -- echo kept > /var/data/file; echo lost > /www/file; grep -q 'Seccomp:.2' /proc/self/status",
    );
    root.does("task exec web/0 -- mkfifo ready; setsid sh -c 'echo > ready; sleep 600' & read line < ready");
    root.is_refused("task exec web/0 -- unshare -U true", "not permitted");
    assert_eq!(cluster.shell("grep -rl hidden-in-memory n1/tasks n1/prepared -D skip || true"), "");

    harbour.push("two");
    root.does("job restart web");
    until("the tag has moved, and the job has not", || {
        shipping::get(root.ports("web")[0], "/").is_ok_and(|it| it == "200 one")
    });
    let first = root.json("task status web/0")["id"].clone();
    root.is_refused(&harbour.service(", user = 'nobody'", lines), "the image has no user \"nobody\"");
    let other = if cfg!(target_arch = "aarch64") { "amd64" } else { "arm64" };
    root.is_refused(&harbour.service(&format!(", platform = 'linux/{other}'"), lines), "and platform is linux/");
    assert_eq!(root.json("task status web/0")["id"], first, "the running version stays");
    root.does(&harbour.service("", lines));
    assert_eq!(root.does("task exec web/0 -- cat /www/index.html /var/data/file; ls /www"), "two\nkept\nindex.html\n");
    assert_eq!(root.does(&format!("task logs {first}")), "stopped by USR1\n");

    root.does("kv put /secrets/registry ann:wrong");
    root.is_refused(&harbour.service("", lines), "unauthorized");
    let again = harbour.service("", lines);
    harbour.registry.kill();
    root.is_refused(&again, "connection refused");
    root.does("job revert web");
    assert_eq!(root.does("task exec web/0 -- cat /www/index.html"), "one\n");
    let digest = root.json("job status web")["steps"][0]["package"]["image"]["digest"].as_str().unwrap().to_owned();
    cluster.shell(&format!("sed -i 's,web:1,web@{digest},; s,BOTH,OTHER,' web.toml"));
    root.does(&again);
    assert_eq!(root.does("task exec web/0 -- echo $OTHER $BOTH"), "job image\n", "a digest needs no registry");

    assert_eq!(root.json(&format!("snapshot save {} --with-blobs", cluster.path("backup")))["blobs"], 3);
    root.does(&format!("snapshot check {}", cluster.path("backup")));
    root.does(&format!("snapshot restore {} --data-dir {}", cluster.path("backup"), cluster.path("restored")));
    cluster.shell("test $(diff -rs n1/files restored/files | grep -c identical) = 3; truncate -s -4 backup");
    root.is_refused(&format!("snapshot status {}", cluster.path("backup")), "truncated");
    cluster.shell("for blob in n1/files/*; do echo >> $blob; done");
    root.is_refused(&format!("snapshot save {} --with-blobs", cluster.path("holes")), "lacks 3 of its blobs");
    assert_eq!(root.json(&format!("snapshot status {}", cluster.path("holes")))["blobs_missing"], 3);
    root.does("job stop web");
}

/// Kills the shim of a container, and a command in another. Nothing of either may stay.
fn check_kills(harbour: &Harbour, root: &Holder, namespace: &str) {
    let mark = format!("{}-{namespace}", harbour.cluster.dir.path().display());
    let leftovers = || {
        harbour
            .cluster
            .shell("grep lowerdir=/proc /proc/self/mountinfo || true; find /sys/fs/cgroup -name cairn || true")
    };
    let before = leftovers();
    let submit = harbour
        .run(&format!(" -n {namespace} --name victim --no-rerun --env MARK={mark}"), "setsid sleep 600 & sleep 600");
    root.does(&submit.replacen("run", "task submit", 1));
    let exec = format!("task exec -n {namespace} victim");
    until("it runs", || root.runs(&format!("{exec} -- true")).status.success());
    let mut command = node();
    command.args(exec.split(' ')).args([
        "--",
        "env",
        &format!("OTHER=exec{mark}"),
        "sh",
        "-c",
        "echo; sleep 600 & sleep 600",
    ]);
    command.env("CAIRN_ENDPOINTS", &harbour.cluster.server.address).env("CAIRN_TOKEN", CLUSTER_TOKEN);
    let mut caller =
        Running { child: Process::start(command.stdin(Stdio::null()).stdout(Stdio::piped())), address: String::new() };
    caller.child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    caller.kill();
    until("the command dies with its caller", || processes(&format!("OTHER=exec{mark}")).is_empty());

    let token = root.json(&format!("task status -n {namespace} victim"))["attempts"][0]["attempt"].clone();
    assert!(processes(&format!("MARK={mark}")).len() > 3);
    // The node would clean up after the shim.
    harbour.cluster.server.signal("-STOP");
    harbour
        .cluster
        .shell(&format!("pkill -KILL -f '[s]him {}/.*/tasks/{token}$'", harbour.cluster.dir.path().display()));
    until("the container dies with its shim", || processes(&format!("MARK={mark}")).is_empty());
    harbour.cluster.server.signal("-CONT");
    // `find` fails if the node removes a directory meanwhile.
    let upper_layers = "find . -maxdepth 4 -name scratch || echo 'the search was disturbed'";
    until("its upper layer goes", || harbour.cluster.shell(upper_layers).is_empty());
    assert_eq!(leftovers(), before);
}

#[test]
fn a_container_of_a_team_has_no_privilege_and_nothing_outlives_a_kill() {
    let harbour = Harbour::start(&[]);
    let (cluster, root) = (&harbour.cluster, harbour.cluster.root());
    root.does("namespace create shop --drivers container");
    let team = cluster.role("shop", "shop", "deploy");
    team.is_refused("run -n shop true", "the namespace shop allows container");
    let script =
        "echo $(id -u) $(cat /proc/self/uid_map) $(cat ${ARTIFACT_DIR}/users | wc -l); touch /www/a $ARTIFACT_DIR/b";
    let options = format!(" -n shop --artifact {} --env LD_PRELOAD=/absent.so", cluster.path("users"));
    let ran = team.runs(&harbour.run(&options, script));
    assert_eq!(text(&ran.stdout), "101 0 2147287040 65536 1\n");
    assert!(ran.status.success() && !text(&ran.stderr).contains("absent.so"), "the worker's loader got the variable");
    assert_eq!(root.runs(&harbour.run("", "exit 7")).status.code(), Some(7));
    assert_eq!(root.runs(&harbour.run(" --dir /bin/busybox", "true")).status.code(), Some(125));
    ["default", "shop"].into_iter().for_each(|namespace| check_kills(&harbour, &root, namespace));
}

#[test]
fn a_volume_follows_its_container_into_other_ids() {
    let harbour = Harbour::start(&["--role", "server"]);
    let (cluster, root) = (&harbour.cluster, harbour.cluster.root());
    harbour.push("one");
    let (token, job) = (cluster.path("token"), harbour.service("", "volumes = ['data']\nhealth.http = '/'"));
    let join = ["--role", "worker", "--join", &cluster.server.address, "--token-file", &token];
    for more in [&[][..], &["--task-user", "daemon"]] {
        let _worker = Running::member(cluster.dir.path(), "w", "127.0.0.1:0", &[&join, more].concat());
        root.does(&job);
        root.does("task exec web/0 -- cd $VOLUME_DATA; umask 77; mkdir -p dir; echo x >> dir/file");
        root.does("job stop web");
        until("it has stopped", || root.json("job status web")["instances"] == serde_json::json!([]));
    }
    assert_eq!(cluster.shell("stat -c '%u %s' w/volumes/*/*/data/dir/file"), "2147287141 4\n");
}

/// An image as Docker builds it: with a check, a volume and its contents, a real-time stop signal, and a capability.
const LIKE_DOCKER: &str = r#"
    mkdir -p top/var/db/sub top/opt; echo seed > top/var/db/sub/file; mkfifo top/var/db/pipe; chown -R 101:102 top/var/db
    chmod 1770 top/var/db; touch -d @1000000000 top/var/db/sub; cp $(which busybox) top/opt/grep
    head -c 9M /dev/urandom > top/opt/large
    python3 -c 'import os, struct; os.setxattr("top/opt/grep", "security.capability", struct.pack("<5I", 0x2000001, 0x2400, 0, 0, 0))'
    tar -cf top.tar --xattrs --xattrs-include='*' -C top .; umoci raw add-layer --image oci:base --tag docker top.tar
    umoci insert --image oci:docker token /version
    umoci config --image oci:docker --config.user 0 --config.volume /var/db --config.stopsignal SIGRTMIN+3
    skopeo copy -q oci:oci:docker docker-archive:plain.tar; mkdir plain; tar -xf plain.tar -C plain
    python3 -c '
import glob, hashlib, json
manifest = json.load(open("plain/manifest.json"))
config = json.load(open("plain/" + manifest[0]["Config"]))
config["config"]["Healthcheck"] = {"Test": ["CMD-SHELL", "test ! -e /var/db/sick"], "Interval": 100000000}
json.dump(config, open("plain/" + manifest[0]["Config"], "w"))'
    tar -cf docker.tar -C plain $(ls plain)"#;

#[test]
fn an_image_behaves_as_under_docker() {
    let harbour = Harbour::start(&["--task-user", "daemon"]);
    let (cluster, root) = (&harbour.cluster, harbour.cluster.root());
    cluster.shell(LIKE_DOCKER);
    let push = |from: &str| {
        let to = format!("docker://{}/shop/web:1", harbour.registry.address);
        cluster.shell(&format!("skopeo copy -q --dest-tls-verify=false --dest-creds ann:sesame {from} {to}"))
    };
    push("docker-archive:docker.tar");
    let command = "command = ['sh', '-c', 'trap \"echo got 37; exit\" 37; while :; do sleep 600 & wait; done']";
    let plan = root.runs(&harbour.service("", command).replacen("run", "plan", 1));
    for warning in ["HEALTHCHECK", "keeps data in \"/var/db\""] {
        assert!(text(&plan.stderr).contains(warning), "{}", text(&plan.stderr));
    }

    let lines = format!(
        "{command}\nhealth = 'image'\nvolumes = ['data']\nmounts = {{ data = '/var/db', conf = '/etc/db.conf' }}
         template.conf = {{ text = 'port 1', owner = 'web', mode = '440' }}"
    );
    let started = root.runs(&harbour.service(", init = false", &lines));
    assert!(started.status.success() && !text(&started.stderr).contains("warning"), "{}", text(&started.stderr));
    let inside = |script: &str| root.does(&format!("task exec web/0 -- {script}"));
    assert_eq!(inside("cat /proc/1/comm /var/db/sub/file"), "sh\nseed\n");
    assert_eq!(
        inside("stat -c '%u:%g %a' /var/db /etc/db.conf; stat -c %Y /var/db/sub"),
        "101:102 1770\n101:102 440\n1000000000\n"
    );
    let capable = "test -p /var/db/pipe && su web -s /bin/sh -c '/opt/grep CapEff /proc/self/status'";
    assert_eq!(inside(capable), "CapEff:\t0000000000000400\n");

    inside("chown 7 /var/db; rm /var/db/sub/file");
    let first = root.json("task status web/0")["id"].clone();
    root.does("job restart web");
    assert_eq!(inside("stat -c %u /var/db; ls /var/db/sub"), "7\n");
    assert_eq!(root.does(&format!("task logs {first}")), "got 37\n");
    inside("touch /var/db/sick");
    until("its own check fails", || root.json("job status web")["instances"][0]["health"] == "unhealthy");
    root.does("job stop web");

    // Another last layer shares the unpacked files of the others.
    let image = format!("run --image oci:{}:", cluster.path("oci"));
    cluster.shell("umoci insert --image oci:docker --tag next users /version");
    ["docker", "next"].iter().for_each(|tag| drop(root.does(&format!("{image}{tag} -- true"))));
    assert_eq!(cluster.shell("stat -c %i n1/prepared/*/content/opt/large | sort | uniq -u"), "");
}

#[test]
fn a_worker_without_root_runs_containers() {
    use std::os::unix::process::CommandExt as _;
    const NOBODY: u32 = 65_534;
    let harbour = Harbour::start(&["--role", "server"]);
    let (cluster, root) = (&harbour.cluster, harbour.cluster.root());
    // That user may be unable to reach the build directory.
    let program = env!("CARGO_BIN_EXE_cairn");
    cluster.shell(&format!("chmod 755 .; install -d -o {NOBODY} w; install -o {NOBODY} -m 600 token w.token; ln {program} cairn || cp {program} ."));
    let mut worker = Command::new(cluster.path("cairn"));
    worker.args(["start", "--role", "worker", "--listen", "127.0.0.1:0", "--join", &cluster.server.address]);
    worker.args(["--data-dir", &cluster.path("w"), "--token-file", &cluster.path("w.token")]);
    worker.uid(NOBODY).gid(NOBODY).env("PATH", "/usr/sbin:/usr/bin");
    let _worker = Running::spawn(worker);
    until("it registers", || root.json("worker list")[0].is_object());
    assert!(root.json("worker list")[0]["features"].as_array().unwrap().contains(&"container".into()));
    harbour.push("one");
    root.does(&harbour.service("", "volumes = ['data']\nhealth.http = '/'"));
    assert_eq!(root.web("/"), "200 one");
    root.does(
        "task exec web/0 -- rm -r /www/index.html; touch $VOLUME_DATA/file; grep -q 'CapEff:.0*$' /proc/self/status",
    );
    assert_eq!(fs::metadata(cluster.path(cluster.shell("find w/volumes -name file").trim())).unwrap().uid(), NOBODY);
    root.does("job stop web");
    check_kills(&harbour, &root, "default");
}

#[test]
fn a_container_that_fills_the_disk_is_killed_even_if_it_has_deleted_its_file() {
    let harbour = Harbour::start(&[]);
    harbour.cluster.shell("mount -t tmpfs -o size=1g,mode=700 tmpfs n1/tasks");
    let script = "exec 3> big; rm big; while head -c 4000000 /dev/zero >&3; do usleep 20000; done";
    let ran = harbour.cluster.root().runs(&harbour.run("", script));
    harbour.cluster.shell("umount --lazy n1/tasks");
    assert!(ran.status.code() == Some(137) && text(&ran.stderr).contains("MiB outside its volumes"), "{ran:?}");
}
