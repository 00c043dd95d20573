//! A project that moves in from Docker: its data, Docker's defaults, and the daily commands.

use crate::lab::{CAIRN, HUB, Lab, WORKERS};
use crate::running::{Running, until};

const UP: &str = "compose up --builder buildah";
const HEAD: &str = "
name: shop
x-box: &box { image: 'oci:oci:base', init: true, command: httpd -f -h /etc, deploy: { update_config: { monitor: 1s } } }
volumes: { data: , kept: { external: true } }
services:
";

fn start(services: &str) -> (Lab, Vec<Running>) {
    let lab = Lab::new();
    lab.make_base_image();
    let mut nodes = vec![lab.start(HUB)];
    nodes.extend(WORKERS.map(|machine| lab.start_packaged(machine)));
    until("both are online", || lab.done("worker list").matches("container-network").count() == 2);
    lab.write("compose.yaml", &format!("{HEAD}{services}"));
    (lab, nodes)
}

#[test]
fn imported_data_is_shared_moved_and_restored() {
    let (lab, _nodes) = start(
        "
  db: { <<: *box, user: app, volumes: ['data:/data'] }
  web: { <<: *box, volumes: ['./uploads:/uploads', 'kept:/kept'], x-cairn: { backup: { run: '0 3 1 1 *', before: update, to: '$REPOSITORY', env: { RESTIC_PASSWORD: '{key:/password}' } } } }
  copy: { <<: *box, profiles: [tools], environment: [RELEASE], volumes: ['data:/data:ro', './uploads:/uploads', '$REPOSITORY:/host:ro'] }",
    );
    let outside = tempfile::tempdir().unwrap();
    let repository = outside.path().display();
    lab.write(".env", &format!("REPOSITORY={repository}"));
    lab.done("kv put /password sesame");
    lab.sh(
        HUB,
        &format!(
            "mkdir -p uploads old docker/shop_data/_data; echo photo > uploads/a; echo row > docker/shop_data/_data/a
         chown -R 999:999 docker; chmod 700 docker/shop_data/_data; chmod 777 {repository}"
        ),
    );
    lab.done("compose import --docker-volumes docker --worker 2");
    lab.refused(&format!("{UP} --defaults docker"), "cairn compose import kept=DIR");
    lab.done("compose import kept=old --worker 2");
    lab.done(&format!("{UP} --defaults docker"));
    lab.done("compose exec db sh -c 'echo second >> /data/a'");
    lab.done("compose exec web sh -c 'echo new >> /uploads/a; echo precious > /kept/a'");

    lab.refused(&format!("{UP} copy"), "cairn worker allow-path");
    lab.done(&format!("worker allow-path 2 {repository} --read-only"));
    lab.done(&format!("{UP} copy"));
    lab.refused("compose exec copy touch /host/a", "Read-only");
    lab.refused("volume move shop-db/0", "read access to");
    lab.done(&format!("worker allow-path 3 {repository} --read-only"));
    lab.done("worker drain 2 --move-volumes --wait");
    until("all have moved", || lab.done("compose ps -o simple").matches("\thealthy\t3").count() == 3);
    assert_eq!(lab.done("compose exec copy cat /data/a /uploads/a"), "row\nsecond\nphoto\nnew");

    // The update of a sharer backs the owner's volumes up.
    lab.sh(HUB, "printf '\\nRELEASE=2' >> .env");
    lab.done(&format!("{UP} copy"));
    lab.done("compose exec web rm /kept/a");
    lab.done("volume restore shop-web/1");
    until("the file is back", || lab.cairn("compose exec web cat /kept/a").stdout == b"precious\n");
    // As under Docker, only the named volume goes.
    lab.done("compose down --volumes");
    lab.done(UP);
    assert_eq!(lab.done("compose exec web cat /uploads/a /kept/a"), "photo\nnew\nprecious");
    assert_eq!(lab.done("compose exec db ls /data"), "");

    // The next up may be an update, and no job would be there to back up.
    let count_backups = || lab.done("volume backups shop-web/0 -o simple").lines().count();
    let before = count_backups();
    lab.done("compose down");
    lab.done(UP);
    assert_eq!(count_backups(), before + 1);
    lab.done("compose down --volumes");
}

#[test]
fn a_missing_path_of_the_worker_costs_no_instance() {
    let (lab, _nodes) = start("  web: { <<: *box, volumes: ['data:/data', '$OUTSIDE:/outside'] }");
    let outside = tempfile::tempdir().unwrap();
    let outside = outside.path().display();
    lab.done(&format!("worker allow-path 2 {outside}"));
    lab.write(".env", &format!("OUTSIDE={outside}"));
    lab.done(&format!("{UP} --defaults docker"));
    lab.done("compose exec web touch /first");

    lab.write(".env", &format!("OUTSIDE={outside}/missing"));
    lab.refused(UP, "does not exist");
    lab.done("compose exec web cat /first");
    lab.done("compose down");
}

#[test]
fn the_daily_commands_work_as_under_docker() {
    let (lab, _nodes) = start(
        "
  seed: { <<: *box, command: sh -c 'echo seeded | tee -a /data/log', volumes: ['data:/data'] }
  db: { <<: *box, user: app, volumes: ['data:/data'], depends_on: [seed], healthcheck: { test: wget -qO- web/hostname, interval: 1s } }
  web: { <<: *box, scale: 2, healthcheck: { test: wget -qO- db/hostname, interval: 1s } }",
    );
    // A worker treats its own unhealthy instances otherwise than those of others.
    lab.done("worker drain 3");
    lab.done(&format!("{UP} --defaults docker"));
    assert!(lab.done("compose ps -a seed").contains("finished"));
    assert_eq!(lab.done("compose ps --services"), "db\nweb");
    assert_eq!(lab.done("compose logs --tail 1 --no-log-prefix seed"), "seeded");
    assert_eq!(lab.done("compose exec db wget -qO- shop-web-2/hostname"), "shop-web-2");
    assert_eq!(
        lab.done("compose exec -u root -w /data -e A=b db sh -c 'chown app log && echo $A $(cat log)'"),
        "b seeded"
    );
    assert_eq!(lab.cairn("compose exec --user app web id").status.code(), Some(2));
    assert_eq!(lab.cairn("compose run -p 8080:80 web id").status.code(), Some(2));
    let output = lab.cairn("compose run --rm --builder buildah db sh -c 'cat /data/log; exit 7'");
    assert_eq!((&*output.stdout, output.status.code()), (&b"seeded\n"[..], Some(7)));
    assert_eq!(
        lab.sh(HUB, &format!("echo in | {CAIRN} compose --endpoints 192.168.77.1:7400 run --builder buildah web cat")),
        "in"
    );
    assert_eq!(lab.done("job list -o simple").lines().count(), 3);

    lab.done("compose stop web db");
    assert_eq!(lab.done("compose ps -q"), "");
    lab.done("compose start web db");
    lab.done("compose restart db");
    lab.done(&format!("{UP} --no-deps --scale web=3 web"));
    assert_eq!(lab.done("compose ps -q web").lines().count(), 3);

    lab.sh(HUB, "umoci config --image oci:base --config.env MAJOR=18");
    let majors = || ["db", "web"].map(|name| lab.done(&format!("compose exec {name} sh -c 'echo $MAJOR'")));
    lab.done("compose down");
    lab.done(UP);
    assert_eq!(majors(), ["", ""]);
    lab.done("compose pull");
    lab.done(&format!("{UP} web"));
    assert_eq!(majors(), ["", "18"]);
    lab.done(UP);
    assert_eq!(majors(), ["18", "18"]);
    lab.done("compose down");
}

#[test]
fn a_deploy_is_planned_loses_nothing_by_omission_and_is_reverted() {
    let (lab, _nodes) = start(
        "
  db: { <<: *box, volumes: ['data:/data'] }
  web: { <<: *box, environment: [RELEASE], depends_on: [db] }",
    );
    let repository = tempfile::tempdir().unwrap();
    let repository = repository.path().display();
    let set = |release: u32, repository: &str| lab.write(".env", &format!("RELEASE={release}\n{repository}"));
    let (good, unreachable) = (format!("TO={repository}"), "TO=/proc/none");
    let with_backups = || {
        let backup = "{ run: '0 3 1 1 *', before: update, to: '$TO', env: { RESTIC_PASSWORD: '{key:/password}' } }";
        lab.write("compose.override.yaml", &format!("services: {{ db: {{ x-cairn: {{ backup: {backup} }} }} }}"));
    };
    let release = || lab.done("compose exec web sh -c 'echo $RELEASE'");
    let has_problem = || lab.done("cluster status -o json").contains("drop_unconfirmed");
    lab.sh(HUB, &format!("chmod 777 {repository}"));
    lab.done("kv put /password sesame");
    with_backups();
    set(1, &good);
    lab.done(&format!("{UP} --defaults docker"));

    set(2, &good);
    let plan = lab.done(&format!("{UP} --dry-run -o simple"));
    assert!(plan.contains("shop-db\tnone") && plan.contains("shop-web\tupdate\tenv"), "{plan}");
    assert_eq!(release(), "1");
    lab.done(&format!("{UP} --note second"));
    assert_eq!(release(), "2");
    assert!(lab.done("deploy list").contains("second"));
    lab.done("compose revert");
    assert_eq!(release(), "1");

    set(3, "TO=");
    lab.refused(&format!("{UP} --strict"), "is empty");

    // A new shell lacks the variable.
    set(3, "");
    lab.refused(&format!("{UP} --strict"), "$TO, which is not set");
    lab.done(UP);
    lab.done("volume backup shop-db/0");

    set(4, unreachable);
    lab.refused(UP, "--skip-backup");
    assert_eq!(release(), "3");
    lab.done(&format!("{UP} --skip-backup"));
    set(5, &good);
    lab.done(UP);

    let rename = "sed -i 's/^  db:/  pg:/; s/\\[db]/[pg]/' compose.yaml; sed -i 's/{ db:/{ pg:/' compose.override.yaml";
    lab.done("compose exec db touch /data/row");
    lab.sh(HUB, rename);
    lab.refused(&format!("{UP} --remove-orphans"), "x-cairn-renamed-from");
    lab.refused(&format!("{UP} -f compose.yaml --remove-orphans --strict"), "the backups of shop-db");
    lab.sh(HUB, "sed -i 's/^  pg: {/& x-cairn-renamed-from: db,/' compose.yaml");
    lab.done(&format!("{UP} --strict"));
    assert_eq!(lab.done("compose exec pg ls /data"), "row");
    lab.done("volume backup shop-db/0");

    // A colleague's clone lacks the file.
    lab.sh(HUB, "rm compose.override.yaml");
    lab.refused(&format!("{UP} --strict"), "the backups of shop-db");
    lab.done(UP);
    until("the drop is a problem", has_problem);
    lab.done(&format!("{UP} --yes"));
    until("the drop is confirmed", || !has_problem());
    lab.done("compose down --volumes");
}
