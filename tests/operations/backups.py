"""backups.py ROUNDS backs PostgreSQL up to S3 under transfers and forced checkpoints, restores each backup, and then makes backups fail."""

import sys

from cluster import production
from lab import LAB, cairn, say, sh, until
from launching import Program

ROUNDS = int(sys.argv[1])
JOB = """name = "{var:name}"
run = "always"
run_as = "postgres"
volumes = ["data"]
ports = ["sql"]
kill_signal = "QUIT"
health = { exec = ["pg_isready", "-q"], start_period = "2m" }
update = { min_healthy = "off" }
env = { PATH = "/usr/lib/postgresql/15/bin:/usr/bin", PGHOST = "localhost", PGPORT = "$PORT_SQL", PGDATA = "$VOLUME_DATA/pg" }
command = ["sh", "-ec", "[ -d $PGDATA ] || initdb -k; rm -f $PGDATA/postmaster.pid; exec postgres -k '' -c max_wal_size=64MB"]
backup = { to = "{var:bucket}/bank", env = { AWS_ACCESS_KEY_ID = "lab", AWS_SECRET_ACCESS_KEY = "{secret:s3-key}" } }
"""
# Each of pgbench's transactions adds the same amount to all four.
SUMS = ["sum(abalance) FROM pgbench_accounts", "sum(tbalance) FROM pgbench_tellers", "sum(bbalance) FROM pgbench_branches", "sum(delta) FROM pgbench_history"]


def transfers(job):
    """Checks the sums, and returns the number of transfers."""
    columns = ", ".join(f"(SELECT {it})" for it in ["count(*) FROM pgbench_history", *SUMS])
    count, *sums = sh(f"cairn task exec {job}/0 -- psql -Atc 'SELECT {columns}'").strip().split("|")
    assert len(set(sums)) == 1, f"the sums of {job} differ: {sums}"
    return int(count)


def deploy(name):
    sh(f"cairn job run bank.toml --var name={name} --var bucket=$BUCKET")


def restore_each_backup():
    for number in range(ROUNDS):
        before = transfers("bank")
        sh("cairn volume backup bank/0")
        after = transfers("bank")
        restored = cairn("volume restore bank/0 --as trial/0")
        deploy("trial")
        count = transfers("trial")
        assert before < count < after, f"{count} transfers are not between {before} and {after}"
        say(f"backup {number + 1} has the right sums after {count} transfers")
        for copy in cairn("volume list"):
            if copy["name"] == restored["replaced"]:
                sh(f"cairn volume discard {copy['name']} --worker {copy['worker']}")


def fail_backups(cluster, home):
    def fails(words):
        said = sh("cairn volume backup bank/0 2>&1", (1,))
        assert words in said, said
        cluster.shows("volume_backup")
        assert not is_frozen()
        transfers("bank")

    def is_frozen():
        try:
            return any(file.read_text() == "1\n" for file in home.group.rglob("cgroup.freeze"))
        except OSError:
            return is_frozen()

    start_time = "cairn task exec bank/0 -- psql -Atc 'SELECT pg_postmaster_start_time()'"
    started = sh(start_time)
    sh("echo mistyped | cairn secret set backup-password")
    fails("wrong password")
    sh("echo right | cairn secret set backup-password")

    ballast = "cairn task exec bank/0 -- sh -c '{} $VOLUME_DATA/ballast'"
    sh(ballast.format("head -c 1500M /dev/zero >"))
    fails("capture the volume")
    sh(ballast.format("truncate -s 400M"))

    backup = Program(["cairn", "volume", "backup", "bank/0"])
    while not is_frozen():
        assert backup.is_running(), f"the freeze was not seen: {backup.output()}"
    sh(f"ssh {home.name} systemctl kill -s KILL --kill-whom main cairn")
    until("the database is thawed", lambda: not is_frozen(), 35)
    backup.wait()
    until("a backup succeeds", lambda: "is backed up" in sh("cairn volume backup bank/0", None))
    until("the problem ends", lambda: "volume_backup" not in cluster.look())
    assert sh(start_time) == started, "the database has restarted"


if __name__ == "__main__":
    with production() as cluster:
        (LAB / "bank.toml").write_text(JOB)
        sh("echo right | cairn secret set backup-password; echo $AWS_SECRET_ACCESS_KEY | cairn secret set s3-key")
        deploy("bank")
        home = cluster.machines[cluster.database("bank")]
        sh("""cairn task exec bank/0 -- pgbench -iq -s 2
            cairn task exec bank/0 -- pgbench -n -c 2 -R 100 -T 3600 > /dev/null 2>&1 &
            cairn task exec bank/0 -- sh -c 'while psql -c CHECKPOINT; do sleep 0.2; done' > /dev/null 2>&1 &""")
        until("money moves", lambda: "|" in sh("cairn task exec bank/0 -- psql -Atc 'TABLE pgbench_history LIMIT 1'"))
        restore_each_backup()
        sh("cairn job stop trial --remove; until cairn volume delete trial/0; do sleep 1; done")
        fail_backups(cluster, home)
    say(f"{ROUNDS + 3} passed, 0 failed")
