//! The kinds of work that came with format 8.

use std::path::Path;
use std::process::Command;

use crate::lab::{HUB, Lab, WORKERS};
use crate::running::until;
use crate::{NEW, released};

/// `db` keeps an id for each of its starts on a volume. `web` answers with its own id, a secret, and what it gets from `db`.
const PROJECT: &str = r#"
name: shop
services:
  db:
    image: oci:oci:base
    init: true
    command: sh -c 'cat /proc/sys/kernel/random/uuid >> /data/boots; exec httpd -f -p 8000 -h /data'
    healthcheck: { test: test -s /data/boots, interval: 1s }
    volumes: [data:/data]
    x-cairn: { worker: 3 }
  web:
    image: oci:oci:base
    init: true
    command: sh -c 'cat /proc/sys/kernel/random/uuid > /tmp/boot; exec httpd -f -p 8000 -h /www'
    environment: [RELEASE]
    ports: ["80:8000"]
    secrets: [password]
    configs: [{ source: page, target: /www/cgi-bin/page, mode: 0555 }]
    depends_on: { db: { condition: service_healthy } }
    x-cairn: { worker: 2 }
volumes:
  data:
secrets:
  password: { file: password.txt }
configs:
  page:
    content: |
      #!/bin/sh
      echo
      echo $$RELEASE $$(cat /run/secrets/password /tmp/boot) $$(wget -qO- http://db:8000/boots)
"#;

#[test]
fn a_compose_project_lives_through_a_rolling_upgrade() {
    let lab = Lab::new();
    let old = released("cairn");
    let start = |program: &Path, machine| {
        // `ip netns exec` would hide the cgroups, without which runc does not start.
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/run/netns/{}", lab.namespace(machine))).current_dir(lab.0.path());
        let more: &[&str] = if machine == HUB { &[] } else { &["--keep-tasks", "--task-user", "nobody"] };
        Lab::start_with(command, program, machine, &format!("192.168.77.{machine}"), more)
    };
    let by_old = |line: &str| lab.sh(HUB, &format!("timeout 120 '{}' {line}", old.display()));
    lab.sh(
        HUB,
        "mkdir -p base/bin; mkdir -m 1777 base/tmp; cp $(which busybox) base/bin
         for name in sh cat httpd test wget; do ln -s busybox base/bin/$name; done
         umoci init --layout oci; umoci new --image oci:base; umoci insert --image oci:base base /
         echo sesame > password.txt; echo RELEASE=one > .env",
    );
    std::fs::write(lab.0.path().join("compose.yaml"), PROJECT).unwrap();
    let mut nodes = [HUB, 2, 3].map(|machine| (machine, start(&old, machine)));
    until("both are online", || by_old("worker list").matches("container-network").count() == WORKERS.len());
    by_old("compose up --builder buildah");
    let page = || {
        let page = lab.sh(HUB, "curl -sfm 5 --noproxy '*' 192.168.77.2/cgi-bin/page || true");
        Vec::from_iter(page.split(' ').map(String::from))
    };
    until("web reaches db", || page().len() == 4);
    let before = page();
    assert_eq!(before[..2], ["one", "sesame"]);

    for (machine, node) in &mut nodes {
        node.signal("-TERM");
        assert!(node.child.wait().unwrap().success());
        *node = start(NEW.as_ref(), *machine);
        // Longer than a worker lease.
        lab.done("run -- sleep 12");
        assert_eq!(page(), before, "after the upgrade of node {machine}");
    }
    // The same file restarts nothing, whichever version reads it.
    lab.done("compose up --builder buildah");
    by_old("compose up --builder buildah");
    assert_eq!(page(), before);

    lab.sh(HUB, "echo RELEASE=two > .env");
    lab.done("compose up --builder buildah");
    lab.done("job restart shop-db");
    until("the new web reaches the new db", || page().len() == 5);
    let after = page();
    assert_eq!(after[..2], ["two", "sesame"]);
    assert_eq!(after[3], before[3], "the volume has lost its first line");
    lab.done("compose down --volumes");
    until("the release's devices and rules are gone", || WORKERS.into_iter().all(|it| lab.is_clean(it)));
}
