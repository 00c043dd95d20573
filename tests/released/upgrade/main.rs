//! A rolling upgrade from a release, whose `cairn` and examples are in the directory `CAIRN_RELEASED`.
//! `.ci/long` builds them.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::disallowed_types)] // tests are the outside world

#[path = "../../process/bank_member.rs"]
mod bank_member;
mod format_7;
mod format_8;
mod format_9;
#[path = "../../guests/lab.rs"]
#[allow(dead_code)] // shared with the tests of guests
mod lab;
#[path = "../../process/running.rs"]
#[allow(dead_code)] // shared with the other tests of processes
mod running;
mod site;
#[path = "../../guests/small.rs"]
mod small;

use std::path::{Path, PathBuf};

use running::{free_port, until};
use site::Site;
use small::{boot, small_guest};

const NEW: &str = env!("CARGO_BIN_EXE_cairn");

fn released(program: &str) -> PathBuf {
    Path::new(&std::env::var_os("CAIRN_RELEASED").expect("CAIRN_RELEASED is not set; see .ci/long")).join(program)
}

#[test]
fn a_service_a_vm_and_a_run_live_through_a_rolling_upgrade() {
    let old = &released("cairn");
    let new = Path::new(NEW);
    let (site, mut nodes) = Site::found();

    // The service and the VM each serve an id that a restart would change.
    let ports @ [web_port, vm_port] = [free_port(), free_port()];
    let web = format!(
        "name = 'web'\nrun = 'always'\nfeatures = ['both']\nports = [{{ http = {web_port} }}]\n\
         health = {{ exec = ['test', '-s', 'boot'] }}\n\
         command = ['sh', '-c', 'cat /proc/sys/kernel/random/uuid > boot; exec busybox httpd -f -p $PORT_HTTP']\n"
    );
    let vm = format!(
        "name = 'tiny'\nmemory = '128Mi'\nfeatures = ['worker']\nports = [{{ http = {vm_port}, guest = 80 }}]\n\
         health = {{ http = '/boot' }}\n\
         vm = {{ kernel = '{0}/vmlinuz', initrd = '{0}/initrd.img', append = 'console=ttyS0 quiet' }}\n",
        small_guest().display()
    );
    site.done(old, &["job", "run", &site.write("web.toml", &web)]);
    site.done(old, &["job", "run", &site.write("vm.toml", &vm)]);
    site.done(old, &["vm", "snapshot", "tiny", "before"]);
    let ids = ports.map(|port| Some(boot(port).unwrap()));
    let _host = site.spawn("orders", &[], "host.log");
    until("a host serves", || {
        site.call(old, &["workflow", "start", "orders", "1", r#"{"item":"tea"}"#]).status.success()
    });
    let run_waits = || site.done(old, &["workflow", "status", "orders/1"]).contains(r#"signal "approved""#);
    until("the run waits", run_waits);

    site.upgrade(&mut nodes, ports, || until("the run still waits", run_waits));
    assert!(site.done(new, &["kv", "list", "--prefix", "/services/web/"]).contains(&web_port.to_string()));

    site.done(new, &["workflow", "signal", "orders/1", "approved", r#""ann""#]);
    assert!(site.done(new, &["workflow", "result", "orders/1"]).contains("paid for tea, approved by ann"));
    assert_eq!(site.read("host.log").matches("charging").count(), 1);
    // The released shim takes a snapshot and suspends; a new shim resumes and restores.
    site.done(new, &["vm", "snapshot", "tiny", "after"]);
    site.done(new, &["vm", "suspend", "tiny"]);
    site.done(new, &["vm", "start", "tiny"]);
    assert_eq!(ports.map(boot), ids);
    site.done(new, &["vm", "restore", "tiny", "before"]);
    site.done(new, &["vm", "delete", "tiny"]);
    site.done(new, &["job", "stop", "web"]);
    until("both have stopped", || ports.map(boot) == [None, None]);
}
