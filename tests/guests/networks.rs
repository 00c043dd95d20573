//! Private networks of VMs.

use std::fs;

use crate::lab::{CAIRN, HUB, Lab, WORKERS, create, stdout};
use crate::running::until;
use crate::signal_emulators;
use crate::small::small_guest;

#[test]
fn guests_reach_each_other_and_no_node() {
    let lab = Lab::new();
    let _server = lab.start(HUB);
    let worker = lab.start(2);
    lab.done("network create lan --range 10.42.0.0/24");
    lab.done("network create dmz --range 10.43.0.0/24");
    lab.done(&create("a --network lan --port 8001:80"));
    lab.done(&create("b --network lan --port 8002:80 --address 10.42.0.9"));
    lab.done(&create("c --network dmz --port 8003:80"));
    let _other = lab.start(3);
    let boot_of = |address| lab.guest(HUB, address, "cat /www/boot");
    for address in ["192.168.77.2:8001", "192.168.77.2:8002", "192.168.77.2:8003"] {
        until("the guest is up", || !boot_of(address).is_empty());
    }
    let b = boot_of("192.168.77.2:8002");
    let in_a = |script: &str| lab.guest(HUB, "192.168.77.2:8001", script);
    let a_reaches_b = || in_a("timeout 3 wget -qO- http://10.42.0.9/boot") == b;
    assert!(a_reaches_b());
    assert_eq!(in_a("cat /sys/class/net/eth0/mtu /sys/class/net/eth0/address"), "1450\n02:ca:0a:2a:00:02");

    // A published port keeps the client's address, and also answers on the worker itself.
    assert!(in_a("echo $REMOTE_ADDR").contains("192.168.77.1"));
    assert_eq!(lab.guest(2, "127.0.0.1:8002", "cat /www/boot"), b);
    assert_eq!(in_a("wget -qO- http://192.168.77.2:8002/boot"), b);

    lab.done("vm move b --to 3 --suspend");
    until("the address has moved", a_reaches_b);
    assert_eq!(
        in_a("wget -qO- --post-data 'head -c 3000000 /dev/zero' http://10.42.0.9/cgi-bin/run | wc -c"),
        "3000000"
    );

    // The hub has no route to the guests, so this takes NAT.
    fs::write(lab.0.path().join("hello"), "outside").unwrap();
    lab.sh(HUB, "busybox httpd -p 8080 > /dev/null 2>&1");
    assert_eq!(in_a("wget -qO- http://192.168.77.1:8080/hello"), "outside");
    let is_refused =
        |target: &str| in_a(&format!("timeout 5 wget -qO- http://{target}/health")).contains("No route to host");
    for target in ["192.168.77.1:7400", "192.168.77.2:7400", "192.168.77.3:7400", "10.43.0.2"] {
        assert!(is_refused(target), "{target}");
    }
    let ping = |source: &str| in_a(&format!("ping -c 1 -W 2 -I {source} 10.42.0.9 > /dev/null; echo $?"));
    assert_eq!(in_a("ip address add 10.42.0.77/24 dev eth0; echo $?"), "0");
    assert_eq!(["10.42.0.2", "10.42.0.77"].map(ping), ["0", "1"]);

    lab.sh(2, "nft flush ruleset; for it in $(ls /sys/class/net | grep '^cairn-b'); do ip link delete $it; done");
    until("the network is repaired", || a_reaches_b() && is_refused("192.168.77.2:7400"));

    let bridge = "$(ip route show 10.42.0.0/24 | cut -d ' ' -f 3)";
    for damage in ["ip route delete 10.42.0.0/24", &format!("ip link set {bridge} mtu 1000 address 02:00:00:00:00:09")]
    {
        lab.sh(2, damage);
        let is_whole = "ip route show 10.42.0.0/24; ip link | grep -A 1 'cairn-b.*mtu 1450'";
        until(damage, || ["10.42.0.0/24", "02:ca:0a:2a:00:01"].iter().all(|it| lab.sh(2, is_whole).contains(it)));
    }
    until("the guest answers again", a_reaches_b);
    let shows = |vm: &str, text: &str| lab.done(&format!("vm status {vm}")).contains(text);
    lab.sh(2, "ip route add 10.42.0.128/25 dev eth0");
    until("the overlap is shown", || shows("a", "overlaps this worker's route to 10.42.0.128/25"));
    assert!(a_reaches_b());
    lab.sh(2, "ip route delete 10.42.0.128/25");

    worker.kill();
    assert!(a_reaches_b());
    let worker = lab.start_as(2, "127.0.0.1");
    until("both ends show the missing tunnel", || ["a", "b"].iter().all(|vm| shows(vm, "the local address 127.0.0.1")));
    worker.kill();
    let worker = lab.start(2);
    until("the tunnel is back", || !shows("b", "local address") && a_reaches_b());
    lab.done("vm delete c");
    until("its bridge is gone", || !lab.sh(2, "ip route").contains("10.43."));
    assert!(a_reaches_b());

    worker.kill();
    signal_emulators(&lab.0.path().join("n2"), "-KILL");
    lab.done("vm delete b");
    lab.done("vm delete a");
    lab.refused("network delete lan", "in use by the VM a");
    assert!(!lab.is_clean(2));
    let _worker = lab.start(2);
    until("nothing is left", || WORKERS.into_iter().all(|machine| lab.is_clean(machine)));
    lab.done("network delete lan");
}

#[test]
fn saved_memory_fits_only_its_address() {
    let lab = Lab::new();
    let _nodes = [HUB, 2].map(|machine| lab.start(machine));
    lab.done("network create lan --range 10.42.0.0/24");
    let guest = small_guest().display().to_string();
    let run = |address: &str| {
        let vm =
            format!(r#"{{ kernel = "{guest}/vmlinuz", initrd = "{guest}/initrd.img", network = "lan"{address} }}"#);
        fs::write(
            lab.0.path().join("a.toml"),
            format!("name = \"a\"\nmemory = \"128Mi\"\nkill_grace = \"1s\"\nvm = {vm}\n"),
        )
        .unwrap();
        lab.done("job run a.toml");
    };
    run("");
    lab.done("vm snapshot a first");
    lab.done("vm stop --force a");
    run(r#", address = "10.42.0.9""#);
    run("");
    lab.done("vm stop --force a");
    lab.refused("vm restore a first", "was saved with address 10.42.0.2, and the VM has 10.42.0.9");
}

#[test]
fn an_address_has_one_owner() {
    let lab = Lab::new();
    let _server = lab.start(HUB);
    let worker = lab.start(2);
    lab.done("network create lan --range 10.42.0.0/29 --reserve 10.42.0.2-10.42.0.5");
    lab.done(&create("a --network lan"));
    assert!(lab.done("kv get /skydns/internal/cairn/lan/a").contains(r#""host":"10.42.0.6""#));
    for (line, why) in [
        ("network create two --range 10.0.0.0/8".into(), "overlaps 10.42.0.0/29 of the network lan"),
        ("network create two --range 192.168.0.0/16".into(), "contains the address 192.168.77.1:7400"),
        ("network create two --range 10.1.0.5/24".into(), "write it as 10.1.0.0/24"),
        ("network create lan --range 10.1.0.0/24".into(), "exists with other settings"),
        ("network create two --range 10.1.0.0/24 --dns 10.1.0.255".into(), "a guest cannot reach a name server there"),
        ("network create two --range 10.1.0.0/24 --dns 10.42.0.6".into(), "which is in the network lan"),
        ("network release lan 10.42.0.6".into(), "belongs to the VM a"),
        (create("b --network lan"), "no address of 10.42.0.0/29 is free"),
        (create("b --network lan --address 10.42.0.6"), "belongs to the VM a"),
        (create("b --network lan --address 10.42.0.1"), "has 10.42.0.2 to 10.42.0.6"),
        (create("b --network wan"), "network wan"),
        (create("b --driver firecracker"), "uncompressed ELF kernel"),
    ] {
        lab.refused(&line, why);
    }
    lab.done("namespace create team");
    lab.refused(&create("team:b --network lan --address 10.42.0.2"), "network lan in the namespace team");
    lab.sh(2, "ip address add 10.9.0.1/16 dev eth0");
    lab.done("network create clash --range 10.9.9.0/24");
    lab.refused(&create("c --network clash"), "overlaps this worker's route to 10.9.0.0/16 on eth0");

    worker.kill();
    lab.done("cluster remove 2");
    lab.done("vm delete a");
    until("its address is held", || lab.done("network status lan").contains("held"));
    let metrics = lab.sh(HUB, "busybox wget -Y off -qO- http://192.168.77.1:7400/metrics");
    assert!(metrics.contains(r#"cairn_network_addresses_held{network="lan"} 1"#), "{metrics}");
    assert!(metrics.contains(r#"cairn_network_addresses_free{network="clash"} 252"#), "{metrics}");
    lab.refused(&create("b --network lan --address 10.42.0.6"), "may still run on the removed worker 2");
    stdout(lab.on(2).args([CAIRN, "reset", "--data-dir", "n2"]).output().unwrap());
    assert!(lab.is_clean(2));
    lab.done("network release lan 10.42.0.6");
    assert!(!lab.done("network status lan").contains("10.42.0.6"));
}
