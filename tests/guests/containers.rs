//! The networks of containers, on workers that have the package's `--task-user`.

use std::fs;
use std::process::Command;

use crate::lab::{CAIRN, HUB, Lab, WORKERS};
use crate::running::{Running, until};

impl Lab {
    /// Makes the image `oci:oci:base`, with busybox.
    pub fn make_base_image(&self) {
        self.sh(
            HUB,
            "mkdir -p base/bin base/etc; mkdir -m 1777 base/tmp; cp $(which busybox) base/bin
             for name in $(busybox --list | grep -vx busybox); do ln -s busybox base/bin/$name; done
             printf 'root:x:0:0::/:/bin/sh\napp:x:999:999::/:/bin/sh\n' > base/etc/passwd; echo app:x:999: > base/etc/group
             umoci init --layout oci; umoci new --image oci:base; umoci insert --image oci:base base /",
        );
    }

    pub fn start_packaged(&self, machine: u8) -> Running {
        // `ip netns exec` would hide the cgroups, without which runc does not start.
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/run/netns/{}", self.namespace(machine))).current_dir(self.0.path());
        Self::start_with(command, CAIRN.as_ref(), machine, &format!("192.168.77.{machine}"), &["--task-user", "nobody"])
    }

    pub fn write(&self, name: &str, text: &str) {
        fs::write(self.0.path().join(name), text).unwrap();
    }

    /// Empty if the request fails.
    pub fn get(&self, from: u8, url: &str) -> String {
        self.sh(from, &format!("curl -sfm 5 --noproxy '*' {url} || true"))
    }

    /// Runs a service that serves its files on port 80. With `/tmp/cgi-bin/get?URL` it fetches another's.
    pub fn serve(&self, name: &str, lines: &str) {
        let script = r#"cd /tmp; hostname > name; mkdir cgi-bin
            printf '#!/bin/sh\necho; wget -qO- "$QUERY_STRING"' > cgi-bin/get; chmod +x cgi-bin/get; exec httpd -f"#;
        let file = format!(
            "name = '{name}'\nrun = 'always'\nimage = {{ name = 'oci:oci:base', user = 'app' }}\nnetwork = true
             command = ['sh', '-c', '''{script}''']\nhealth = {{ http = '/name', port = 80, interval = '200ms' }}\n{lines}"
        );
        self.write("job.toml", &file);
        self.done("job run job.toml");
    }
}

#[test]
fn containers_reach_healthy_instances_by_name_and_no_other_namespace_does() {
    let lab = Lab::new();
    lab.make_base_image();
    let server = lab.start(HUB);
    let workers = WORKERS.map(|machine| lab.start_packaged(machine));
    lab.serve("back", "worker = 3\ncount = 2");
    let ports = "{ a = 80 }, { b = 81, container = 80, address = '127.0.0.1' }";
    lab.serve("front", &format!("worker = 2\ncount = 2\nports = [{ports}]"));
    let through_front = |url: &str| lab.get(HUB, &format!("192.168.77.2/cgi-bin/get?{url}"));
    for place in 0..2 {
        until("the port leads to each instance", || lab.get(HUB, "192.168.77.2/name") == format!("front-{place}"));
        until("so does the name", || through_front("back/name") == format!("back-{place}"));
    }
    assert!(lab.get(2, "127.0.0.1:81/name").starts_with("front"));
    assert_eq!(lab.get(HUB, "192.168.77.2:81/name"), "");
    assert!((0..8).all(|_| through_front("192.168.77.2/name").starts_with("front")), "its own published port");

    lab.done("namespace create other");
    let own = lab.done("task exec front/0 -- hostname -i");
    let fetch =
        |options: &str, host: &str| format!("run --worker 2 {options} --image oci:oci:base -- wget -qO- {host}/name");
    assert_eq!(lab.done(&fetch("--network", &own)), "front-0");
    assert!(lab.done(&fetch("-n other --network", "192.168.77.2")).starts_with("front"));
    lab.refused(&fetch("-n other --network", "front"), "bad address");
    lab.refused(&fetch("-n other --network", &own), "can't connect");
    lab.refused(&fetch("-n other", &own), "can't connect");

    lab.done("task exec back/0 -- rm /tmp/name");
    let reaches_only_one = || (0..16).all(|_| through_front("back/name") == "back-1");
    until("an unhealthy instance gets no calls", reaches_only_one);
    server.kill();
    workers.into_iter().for_each(Running::kill);
    assert!(reaches_only_one(), "without any node");

    let _nodes = (lab.start(HUB), WORKERS.map(|machine| lab.start_packaged(machine)));
    lab.done("job stop back");
    until("a stopped service refuses", || {
        lab.done("task exec front/0 -- sh -c 'wget back 2>&1; true'").contains("refused")
    });
    lab.done("job stop front");
    until("nothing is left", || WORKERS.into_iter().all(|machine| lab.is_clean(machine)));
}
