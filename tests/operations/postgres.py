"""Follows examples/postgres, and cuts the primary's power while a client writes."""

import itertools
import threading
import time

from cluster import production
from lab import ADDRESSES, REPOSITORY, cairn, say, sections, sh, until

README = sections("examples/postgres/README.md")
LOGIN = README["Connect"][0].split("psql")[0]
PSQL = "/usr/lib/postgresql/15/bin/psql"


def sql(statement):
    """The result, which is empty after a failure."""
    return sh(f'{LOGIN} timeout 10 {PSQL} -qAtc "{statement}"', None).strip()


def await_replicas():
    replicas = "SELECT count(*), count(*) FILTER (WHERE sync_state = 'sync') FROM pg_stat_replication JOIN pg_stat_ssl USING (pid) WHERE ssl"
    until("two replicas stream over TLS, one of them synchronously", lambda: sql(replicas) == "2|1")


def write(acknowledged):
    for number in map(str, itertools.count()):
        if sql(f"INSERT INTO numbers VALUES ({number}) RETURNING n") == number:
            acknowledged.append(number)
        time.sleep(0.1)


def fail_over(cluster):
    sql("CREATE TABLE numbers (n int)")
    acknowledged = []
    threading.Thread(target=write, args=[acknowledged], daemon=True).start()
    until("rows are written", lambda: len(acknowledged) > 50)
    address = sql("SELECT inet_server_addr()")
    primary = next(cluster.machines[name] for name in ADDRESSES if ADDRESSES[name] == address)
    primary.power_off()
    began, before = time.monotonic(), len(acknowledged)
    until("another primary takes writes", lambda: len(acknowledged) > before + 1)
    say(f"failed over in {time.monotonic() - began:.0f} s")
    primary.power_on()
    await_replicas()

    sh("cairn job run pg.toml --var bucket=$BUCKET --var 'schedule=* * * * *'")
    until("each volume has a scheduled backup", lambda: all(it["backed_up_ms"] for it in cairn("volume list")), 300)
    expected = set(acknowledged)
    lost = expected - set(sql("TABLE numbers").split())
    assert not lost, f"lost: {lost}"
    say(f"none of {len(expected)} rows is lost")


if __name__ == "__main__":
    with production() as cluster:
        try:
            sh(f"mkdir build; cp -r $BUILDS/patroni build; cp {REPOSITORY}/examples/postgres/pg.toml .")
            sh(*README["Deploy"])
            sh(*README["Connect"])
            await_replicas()
            fail_over(cluster)
        finally:
            sh("cairn job logs pg > $BUILDS/pg.log 2>&1", None)
    say("1 passed, 0 failed")
