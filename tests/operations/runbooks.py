"""Follows the production guide, the shop's README and every runbook, under customers."""

import os
import random

import troubles
from cluster import RUNBOOKS, open_shop
from lab import LAB, SERVERS, WORKERS, cairn, say, sh, until
from shop import as_alice

NOTES = """name = "notes"
run = "always"
volumes = ["data"]
command = ["sh", "-c", "echo started >> $VOLUME_DATA/starts; exec sleep infinity"]
"""


def restore(cluster, decide=lambda: None):
    cluster.follow("Restore a backup")
    until("the workers have returned", lambda: cairn("restore status")["returned_workers"] == len(WORKERS))
    cluster.follow("Restore a backup", block=1)
    decide()
    sh("cairn deployment key | cairn secret set shop:identity")
    cluster.follow("Restore a backup", block=2)
    cluster.customers.arrive()


def undecided():
    return {(it["kind"], it["subject"]) for it in cairn("restore status")["findings"] if it["needs_decision"]}


def old_backup(cluster, rng):
    """Deploys, upgrades, moves and finishes work between the backup and its restore."""
    cluster.customers.leave()
    sh("cairn task submit --name mail -- sh -c 'until [ -e /tmp/send ]; do sleep 1; done; echo sent >> /tmp/sent'")
    sh("cairn snapshot save last.backup --with-blobs")
    sh("for host in w1 w2 w3; do ssh $host touch /tmp/send; done")
    (LAB / "notes.toml").write_text(NOTES)
    sh("cairn job run notes.toml")
    as_alice("sed -i s/max_connections=50/max_connections=60/ db.toml; sed -i 's/^release = 1/release = 7/' orders.toml; cairn apply . -n shop")
    troubles.moved_database(cluster, rng)

    def decide():
        expected = {("job_unknown", "notes"), ("job_changed", "shop:db"), ("volume_newer", "shop:db/0"), ("would_repeat", "mail"),
                    ("job_changed", "shop:orders")}
        assert undecided() == expected, undecided()
        sh("cairn restore release", (1,))
        as_alice("cairn apply . -n shop")
        volume = next(it for it in cairn("volume list") if it["name"].startswith("notes"))
        sh("cairn task stop mail; cairn job run notes.toml")
        assert undecided() == {("volume_orphaned", "notes/0")}, undecided()
        sh(f"cairn volume adopt {volume['name']} --worker {volume['worker']}")

    restore(cluster, decide)
    cluster.recovers()
    assert sh("cairn task exec notes/0 -- sh -c 'cat $VOLUME_DATA/starts'") == "started\n" * 2
    assert sh("for host in w1 w2 w3; do ssh $host cat /tmp/sent || true; done") == "sent\n"
    sh("cairn job stop notes --remove; until cairn volume delete notes/0; do sleep 1; done")


def all_machines_lost(cluster, rng):
    # Both backups must have the last order, so the test does not wait for the hour.
    cluster.customers.leave()
    as_alice("cairn volume backup shop:db/0")
    listing = "set -a; . secrets/restic.env; restic --repository-file secrets/repository list snapshots --no-lock"
    before = set(sh(listing).split())
    sh("""echo 'backup_every = "5s"' | ssh s1 'cat >> /etc/cairn/cairn.toml; systemctl restart cairn'""")
    until("a server has stored its backup", lambda: set(sh(listing).split()) - before)
    for machine in cluster.machines.values():
        machine.replace()
    sh("cairn setup s1 s2 s3 --package cairn.deb")
    cluster.follow("Download a backup")
    cluster.follow("All machines are lost")
    cluster.customers.arrive()


def lost_quorum(cluster, rng):
    # The survivor may lack the writes of the last moment.
    cluster.customers.leave()
    survivor, *lost = rng.sample(SERVERS, len(SERVERS))
    for host in lost:
        cluster.machines[host].replace()
    cluster.shows("no_leader")
    cluster.follow("Lost quorum", survivor)
    for host in lost:
        sh(f"cairn setup {host} --package cairn.deb")
    restore(cluster)


def salvage(cluster, rng):
    cluster.customers.leave()
    leader = cluster.leader()
    for host in SERVERS:
        sh(f"ssh {host} 'systemctl kill -s KILL cairn; systemctl stop cairn'")
    dead = next(host for host in SERVERS if host != leader)
    cluster.machines[dead].power_off()
    cluster.follow("Salvage")
    cluster.machines[dead].replace()
    sh(f"cairn setup {dead} --package cairn.deb")
    cluster.follow("Salvage", leader, 1)
    restore(cluster)


def upgraded_package(cluster, rng):
    for host in [rng.choice(SERVERS), rng.choice(WORKERS)]:
        node = f"ssh {host} systemctl show -P MainPID cairn"
        before = sh(node)
        cluster.follow("Upgrade the package", host)
        assert sh(node) != before, "the node has not restarted"
        cluster.recovers()


def second_operator(cluster, rng):
    cluster.follow("Add a second operator")
    sh("mkdir bob; cp bob.token secrets/ca.pem bob")
    as_bob = {"cwd": LAB / "bob", "env": os.environ | {"HOME": str(LAB / "bob")}}
    cluster.follow("Add a second operator", block=1, **as_bob)
    sh("cairn namespace create bob; cairn namespace delete bob", **as_bob)

    # The colleague's copy is outdated after a rotation.
    sh("mkdir -p bob/.cairn/prod; cp -a secrets bob/.cairn/prod")
    cluster.follow("Rotate the cluster token")
    assert "is not from" in sh("cairn setup s1 --install 2>&1", (1,), **as_bob)
    sh("ssh s1 cat /etc/cairn/token | cmp - secrets/token")


def lost_laptop(cluster, rng):
    sh("mv secrets safe; rm -r .config/cairn")
    assert "another cluster" in sh("cairn setup s1 --package cairn.deb 2>&1", (1,))
    sh("cp -a safe secrets")
    cluster.follow("A lost laptop")

    sh("rm -r secrets .config/cairn")
    cluster.follow("A lost laptop", block=1)
    sh("cp safe/*.password secrets")
    troubles.new_authority(cluster, rng)


if __name__ == "__main__":
    with open_shop() as cluster:
        rng = random.Random(0)
        for trouble in [upgraded_package, second_operator, lost_laptop, old_backup, all_machines_lost, lost_quorum, salvage, *troubles.MAINTENANCE]:
            troubles.endure(cluster, trouble, rng)
        blocks = {(name, at) for name, blocks in RUNBOOKS.items() for at in range(len(blocks))}
        assert cluster.followed == blocks, f"never followed: {blocks - cluster.followed}"
    say(f"{len(blocks)} passed, 0 failed")
