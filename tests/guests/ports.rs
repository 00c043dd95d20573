//! Published ports on every worker and on IPv6, and the firewalls that close them.

use crate::lab::{HUB, Lab, WORKERS};
use crate::running::{text, until};

fn problems(lab: &Lab) -> String {
    let output = lab.cairn("cluster status --check");
    if output.status.success() { String::new() } else { text(&[output.stdout, output.stderr].concat()) }
}

#[test]
fn ports_open_on_request_and_closed_paths_are_problems() {
    let lab = Lab::new();
    lab.make_base_image();
    let _server = lab.start(HUB);
    let [_second, third] = WORKERS.map(|machine| lab.start_packaged(machine));
    for machine in [HUB, 2] {
        lab.sh(machine, &format!("ip address add fd77::{machine}/64 dev eth0 nodad"));
    }
    lab.serve("front", "worker = 2\nports = [{ a = 80, everywhere = true }, { b = 81, container = 80, ipv6 = true }]");
    until("the other worker forwards the port", || lab.get(HUB, "192.168.77.3/name") == "front-0");
    until("the port is open on IPv6", || lab.get(HUB, "-g 'http://[fd77::2]:81/name'") == "front-0");
    third.kill();
    assert_eq!(lab.get(HUB, "192.168.77.3/name"), "front-0", "without its node");
    let _third = lab.start_packaged(3);
    lab.write("other.toml", "name = 'other'\nrun = 'always'\ncommand = ['true']\nports = { a = 80 }");
    lab.refused("job run other.toml", "job front has port 80");

    lab.serve("back", "worker = 3");
    for (chain, remedy) in [
        ("hook input priority 0; udp dport 4789 drop;", "Allow UDP port 4789"),
        ("hook forward priority 0; policy drop;", "-i cairn-b+ -j ACCEPT"),
    ] {
        lab.sh(3, &format!("nft 'table inet other {{ chain closed {{ type filter {chain} }}; }}'"));
        until("the firewall is a problem", || problems(&lab).contains(remedy));
        assert!(text(&lab.cairn("job run job.toml").stderr).contains(remedy), "the deploy says so");
        lab.sh(3, "nft delete table inet other");
        until("the problem ends", || problems(&lab).is_empty());
    }
    lab.done("job stop front");
    lab.done("job stop back");
    until("nothing is left", || WORKERS.into_iter().all(|machine| lab.is_clean(machine)));
}
