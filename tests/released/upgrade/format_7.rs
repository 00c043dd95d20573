//! The kinds of work that came with format 7.

use std::path::Path;
use std::process::Command;

use crate::bank_member::Bank;
use crate::lab::{HUB, Lab, create};
use crate::running::{free_port, until};
use crate::site::Site;
use crate::{NEW, released};

const OBJECT: &str = "import restate
total = restate.VirtualObject('Total')
@total.handler()
async def add(ctx, more: int) -> int:
    ctx.set('sum', (await ctx.get('sum') or 0) + more)
    return await ctx.get('sum')
app = restate.app([total])
";

/// A container, a shipped program on a volume, a deployment, a WebAssembly service, a schedule, a task, an actor,
/// a lock, a watch and a held tuple.
#[test]
fn each_kind_of_job_and_client_lives_through_a_rolling_upgrade() {
    let (site, mut nodes) = Site::found();
    let old = |line: &str| site.done(&released("cairn"), &Vec::from_iter(line.split(' ')));
    let new = |line: &str| site.done(NEW.as_ref(), &Vec::from_iter(line.split(' ')));
    let dir = site.dir.path().display();
    site.write("total.py", OBJECT);
    site.write("serve", "cd $VOLUME_DATA; busybox cat /proc/sys/kernel/random/uuid | busybox tee -a boots > boot; exec busybox httpd -f -p $PORT_HTTP");
    site.write("wait", &format!("echo begun >> {dir}/task; until [ -e {dir}/end ]; do sleep 0.2; done"));
    let image = "install -Dt root/bin $(which busybox); ln -s busybox root/bin/sh; umoci init --layout oci; umoci new --image oci:a; umoci insert --image oci:a root /";
    site.done("sh".as_ref(), &["-ec", image]);
    let ports = [free_port(), free_port()];
    let serves = |port| {
        format!(
            "run = 'always'\nports.http = {port}\nhealth.http = '/boot'\nvolumes = ['data']\nartifacts = ['serve']\ncommand = ['sh', '$ARTIFACT_DIR/serve']"
        )
    };
    let wasm_port = free_port();
    let wasm = format!(
        "run = 'always'\nports.http = {wasm_port}\nhealth.tcp = 'http'\nwasm = {{ path = {:?}, keys = 'wasm/' }}",
        released("web.wasm")
    );
    let count = || site.done("curl".as_ref(), &["-sf", "--noproxy", "*", &format!("127.0.0.1:{wasm_port}/count")]);
    let jobs = [
        ("wasm", wasm),
        ("process", serves(ports[0])),
        ("container", serves(ports[1]) + "\nimage = 'oci:oci:a'"),
        (
            "tick",
            format!(
                "run = '@every 2s'\nfeatures = ['worker']\ncommand = ['sh', '-c', 'echo $CAIRN_SCHEDULED_TIME >> {dir}/ticks']"
            ),
        ),
        (
            "total",
            format!(
                "run = 'always'\nports = ['http']\nhealth.tcp = 'http'\ndeployment = 'http'\nartifacts = ['total.py']\n\
            command = [{:?}, '--bind', '127.0.0.1:$PORT_HTTP', 'total:app']",
                released("python/bin/hypercorn")
            ),
        ),
    ];
    for (name, keys) in jobs {
        old(&format!("job run {}", site.write(name, &format!("name = '{name}'\n{keys}"))));
    }
    old(&format!("task submit --name long --feature worker sh {dir}/wait"));
    old("tuple write jobs [1]");
    let held = old("tuple take jobs [1] --hold 1h");
    let _actor = site.spawn("counter", &["a"], "actor");
    let _watch = site.spawn("cairn", &["kv", "watch", "round", "--revision", "1"], "watch");
    let mut lock = site.spawn("cairn", &["lock", "one", "--", "sh", "wait"], "lock");
    until("all have begun", || site.read("actor").contains("serving") && site.read("task").lines().count() == 2);

    let mut round = 0;
    let mut check = || {
        round += 1;
        let ticks = site.read("ticks");
        assert_eq!(old("actor ask counter@a 1").trim(), round.to_string());
        assert_eq!(old("object call Total/a/add 1").trim(), round.to_string());
        assert_eq!(count(), round.to_string());
        old(&format!("kv put round value-{round}"));
        until("the watch has each change once", || site.read("watch").matches("value-").count() == round);
        until("the schedule goes on", || site.read("ticks") != ticks);
    };
    check();
    site.upgrade(&mut nodes, ports, &mut check);
    check();

    new(&format!("tuple ack jobs {}", held.split_whitespace().next().unwrap()));
    site.write("end", "");
    new("task wait long");
    assert!(lock.child.wait().unwrap().success());
    assert_eq!(site.read("task").lines().count(), 2, "the task has started again");
    assert!(site.read("ticks").lines().is_sorted_by(|one, next| one < next), "a scheduled time was repeated");
    for job in ["process", "container"] {
        assert!(new(&format!("job run {job}")).contains("unchanged"));
        // Through the released shim, and then through a new one on the same volume.
        let boots = || {
            site.done(
                NEW.as_ref(),
                &["task", "exec", &format!("{job}/0"), "--", "sh", "-c", "busybox cat $VOLUME_DATA/boots"],
            )
            .lines()
            .count()
        };
        assert_eq!(boots(), 1);
        new(&format!("job restart {job}"));
        assert_eq!(boots(), 2);
    }
    // The new runner takes over what the released one has compiled.
    new("job restart wasm");
    assert_eq!(count(), (round + 1).to_string());
    for job in ["process", "container", "wasm", "tick", "total"] {
        new(&format!("job stop {job}"));
    }
}

#[test]
fn an_executor_applies_commands_through_a_rolling_upgrade() {
    let dir = tempfile::tempdir().unwrap();
    let start = |program: &Path, node: usize, listen: &str, member: Option<&Bank>| {
        Bank::start(Command::new(program), &dir.path().join(node.to_string()), listen, member.map(|it| &*it.address))
    };
    let mut banks = Vec::new();
    for node in 0..3 {
        banks.push(start(&released("bank"), node, "127.0.0.1:0", banks.first()));
    }
    until("all vote", || banks.iter().all(Bank::has_three_voters));
    assert_eq!(banks[0].ask("deposit savings 100"), "100");
    let mut savings = 100;
    for node in 0..3 {
        let address = banks.remove(node).address.clone();
        banks.insert(node, start(&Path::new(NEW).with_file_name("examples/bank"), node, &address, banks.first()));
        for bank in &mut banks {
            savings -= 1;
            assert_eq!(bank.ask("transfer savings rent 1"), savings.to_string());
        }
    }
    until("the format is raised", || banks[0].status()["format"] == cairn_state::format::NEWEST);
    assert_eq!(banks[0].ask("transfer savings rent 1"), "90");
    for bank in &mut banks {
        assert_eq!(bank.ask("balances"), r#"{"rent": 10, "savings": 90}"#);
    }
}

#[test]
fn a_private_network_spans_workers_of_both_versions() {
    let lab = Lab::new();
    let old = released("cairn");
    let start = |program: &Path, machine| {
        let more: &[&str] = if machine == HUB { &[] } else { &["--keep-tasks", "--feature", &format!("n{machine}")] };
        Lab::start_with(lab.on(machine), program, machine, &format!("192.168.77.{machine}"), more)
    };
    let mut nodes = [HUB, 2, 3].map(|machine| (machine, start(&old, machine)));
    for line in [
        "network create lan --range 10.42.0.0/24".into(),
        create("a --network lan --port 8001:80 --feature n2"),
        create("b --network lan --address 10.42.0.9 --feature n3"),
    ] {
        lab.sh(HUB, &format!("timeout 120 '{}' {line}", old.display()));
    }
    let in_a = |script: &str| lab.guest(HUB, "192.168.77.2:8001", script);
    let boots = || in_a("cat /www/boot; timeout 5 wget -qO- http://10.42.0.9/boot 2> /dev/null");
    until("both guests are up", || boots().lines().count() == 2);
    let before = boots();
    for (machine, node) in &mut nodes {
        node.signal("-TERM");
        assert!(node.child.wait().unwrap().success());
        *node = start(NEW.as_ref(), *machine);
        // Longer than a worker lease.
        lab.done("run -- sleep 12");
        assert_eq!(boots(), before, "after the upgrade of node {machine}");
        assert!(in_a("timeout 5 wget -qO- http://192.168.77.2:7400/health").contains("No route to host"));
    }
    lab.done("vm delete a");
    lab.done("vm delete b");
    until("the release's devices and rules are gone", || lab.is_clean(2) && lab.is_clean(3));
}
