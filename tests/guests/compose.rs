//! An application from one Compose file: nginx, two replicas of a CGI script, and PostgreSQL. Their image has this
//! machine's programs.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::lab::{CAIRN, HUB, Lab, WORKERS};
use crate::running::until;

const FILE: &str = r#"
name: shop
x-common: &common
  image: oci:oci:base
  init: true
  user: app
  secrets: [password]
  environment: { PGHOST: db, PGDATABASE: postgres, PGDATA: /data/pg, PGCONNECT_TIMEOUT: 2, PATH: "/bin:/usr/lib/postgresql/15/bin" }
services:
  proxy:
    image: oci:oci:base
    command: /usr/sbin/nginx -e stderr -c /etc/nginx.conf
    stop_signal: SIGQUIT
    environment: [RELEASE]
    ports: ["80:80"]
    volumes: [./nginx.conf:/etc/nginx.conf:ro]
    depends_on: [app]
    x-cairn: { worker: 2 }
  app:
    <<: *common
    command: httpd -f -p ${APP_PORT:-8000} -h /www
    configs: [{ source: order, target: /www/cgi-bin/order, mode: 0555 }]
    healthcheck: { test: nc 127.0.0.1 8000 -e true, interval: 1s }
    deploy: { replicas: 2, update_config: { monitor: 1s } }
    depends_on: { migrate: { condition: service_completed_successfully } }
  migrate:
    <<: *common
    command: sh -c 'PGPASSWORD=$$(cat /run/secrets/password) psql -c "create table if not exists orders (id int)"'
    depends_on: { db: { condition: service_healthy } }
  prepare:
    image: oci:oci:base
    command: chown app /data
    volumes: [data:/data]
  db:
    <<: *common
    command:
      - sh
      - -ec
      - |
        if [ ! -d $$PGDATA ]; then initdb -A md5 --pwfile /run/secrets/password; echo host all all all md5 >> $$PGDATA/pg_hba.conf; fi
        exec postgres -h '*' -k /tmp
    stop_signal: SIGINT
    volumes: [data:/data]
    healthcheck: { test: [CMD, pg_isready], interval: 1s }
    depends_on: { prepare: { condition: service_completed_successfully } }
    x-cairn: { worker: 3 }
volumes:
  data:
secrets:
  password: { file: password.txt }
configs:
  order:
    content: |
      #!/bin/sh
      echo
      PGPASSWORD=$$(cat /run/secrets/password) psql -qc "insert into orders values ($$QUERY_STRING)" && echo $RELEASE
"#;
const NGINX: &str = "daemon off; user app; pid /tmp/pid; events {}
    http { access_log off; server { listen 80; location / { proxy_pass http://app:8000; } } }";

fn make_image(lab: &Lab) {
    lab.make_base_image();
    lab.sh(
        HUB,
        "pg=/usr/lib/postgresql/15; mkdir -p top/var/lib/nginx
         programs=\"/usr/sbin/nginx $pg/bin/postgres $pg/bin/initdb $pg/bin/psql $pg/bin/pg_isready\"
         libraries=$(LD_LIBRARY_PATH=/lib/$(uname -m)-linux-gnu ldd $programs | grep -o '/[^ ]* (' | tr -d ' (' | sort -u)
         cp -rL --parents $programs $libraries $pg/lib/plpgsql.so $pg/lib/dict_snowball.so /usr/share/postgresql/15 /usr/share/zoneinfo/UTC top
         umoci insert --image oci:base top /",
    );
}

/// Runs `action` while a customer orders without a pause. Adds each answer, which is empty after a failure.
fn under_orders(lab: &Lab, answers: &Mutex<Vec<String>>, action: impl FnOnce() + Send) {
    let has_ordered = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let action = scope.spawn(|| {
            until("the customer has begun", || has_ordered.load(Ordering::Relaxed));
            action();
        });
        while !action.is_finished() {
            let id = answers.lock().unwrap().len();
            let answer = lab.get(HUB, &format!("192.168.77.2/cgi-bin/order?{id}"));
            answers.lock().unwrap().push(answer);
            has_ordered.store(true, Ordering::Relaxed);
        }
    });
}

#[test]
fn an_update_loses_no_request_and_a_killed_worker_no_row() {
    let lab = Lab::new();
    make_image(&lab);
    for (name, text) in
        [("compose.yaml", FILE), ("nginx.conf", NGINX), ("password.txt", "sesame\n"), (".env", "RELEASE=one")]
    {
        lab.write(name, text);
    }
    lab.done("credentials hub");
    let sealing = ["--sealing-key", "credentials/sealing-key"];
    let _server = Lab::start_with(lab.on(HUB), CAIRN.as_ref(), HUB, "192.168.77.1", &sealing);
    let mut workers = WORKERS.map(|machine| lab.start_packaged(machine));
    until("both are online", || lab.done("worker list").matches("container-network").count() == 2);
    lab.done("compose up --builder buildah");
    assert_eq!(lab.done("compose up --builder buildah").matches("healthy and unchanged").count(), 3);
    lab.refused("task exec shop-proxy/0 -- touch /etc/nginx.conf", "Read-only");

    let answers = Mutex::new(Vec::new());
    under_orders(&lab, &answers, || {
        lab.write(".env", "RELEASE=bad\nAPP_PORT=none");
        lab.refused("compose up --builder buildah", "proxy is unchanged, because a dependency is not up");
        lab.write(".env", "RELEASE=two");
        lab.done("compose up --builder buildah");
        until("the old instances have ended", || {
            lab.done("network status default-containers -o simple").lines().count() == 7
        });
    });
    let seen = BTreeSet::from_iter(answers.lock().unwrap().clone());
    assert_eq!(Vec::from_iter(seen), ["one", "two"]);
    println!("{} requests during two updates", answers.lock().unwrap().len());

    under_orders(&lab, &answers, || {
        lab.sh(HUB, &format!("ip netns pids {} | xargs kill -KILL || true", lab.namespace(3)));
        until("orders fail", || answers.lock().unwrap().last().unwrap().is_empty());
        workers[1] = lab.start_packaged(3);
        until("orders succeed", || !answers.lock().unwrap().last().unwrap().is_empty());
    });
    assert!(lab.done("compose down").contains("shop-db/0 are kept"));
    assert_eq!([lab.done("job list -o simple"), lab.done("kv list --prefix /secrets/ -o simple")], ["", ""]);
    let renamed = FILE.replace(" db:", " renamed:").replace("PGHOST: db", "PGHOST: renamed");
    lab.write("compose.yaml", &format!("x-cairn-seal-secrets: true{renamed}"));
    lab.done("compose up --builder buildah -n default");
    assert_eq!(lab.done("compose up --builder buildah").matches("healthy and unchanged").count(), 3);
    assert!(lab.done("secret list -o simple").starts_with("compose.shop.password.1"));
    assert_eq!(lab.done("kv list --prefix /secrets/ -o simple"), "");
    let rows = lab.done("task exec shop-renamed/0 -- env PGPASSWORD=sesame psql -Atc 'select id from orders'");
    let rows: BTreeSet<usize> = rows.lines().map(|id| id.parse().unwrap()).collect();
    let answers = answers.into_inner().unwrap();
    assert_eq!((0..answers.len()).find(|id| !answers[*id].is_empty() && !rows.contains(id)), None);
    lab.done("compose down --volumes");
    assert_eq!(lab.done("secret list -o simple"), "");
    until("nothing is left", || {
        lab.done("volume list -o simple").is_empty() && WORKERS.into_iter().all(|it| lab.is_clean(it))
    });
}
