"""Follows the production guide, the shop's README and every runbook, under customers."""

import random

import troubles
from cluster import RUNBOOKS, open_shop
from lab import SERVERS, say, sh


def restore(cluster):
    cluster.follow("Restore a backup")
    sh("cairn deployment key | cairn secret set shop:identity")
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
        sh(f"./install-server {host}")
    restore(cluster)


def salvage(cluster, rng):
    cluster.customers.leave()
    leader = cluster.leader()
    for host in SERVERS:
        sh(f"ssh {host} 'systemctl kill -s KILL cairn; systemctl stop cairn'")
    cluster.follow("Salvage")
    cluster.follow("Salvage", leader, 1)
    restore(cluster)


if __name__ == "__main__":
    with open_shop() as cluster:
        rng = random.Random(0)
        for trouble in [*troubles.MAINTENANCE, lost_quorum, salvage]:
            troubles.endure(cluster, trouble, rng)
        blocks = {(name, at) for name, blocks in RUNBOOKS.items() for at in range(len(blocks))}
        assert cluster.followed == blocks, f"never followed: {blocks - cluster.followed}"
    say(f"{len(blocks)} passed, 0 failed")
