"""What can go wrong on a day. Each function causes one trouble, waits until it is listed, and ends it as an operator would."""

import glob
import itertools
import mmap

import shop
from lab import SERVERS, WORKERS, cairn, say, sh, until
from launching import Program

RELEASES = itertools.count(2)
(FAKETIME,) = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")
# For each job: a file, a setting in it, and a typo.
MISTAKES = {
    "orders": ("orders.py", "app =", "ap ="),
    "web": ("web.toml", "node.listen", "node.lisen"),
    "proxy": ("nginx.conf.j2", "events", "evnts"),
    "db": ("db.toml", "-c max_connections", "-c max_conections"),
}


def deploy(files, old, new, status=0):
    shop.as_alice(f"sed -i 's/{old}/{new}/' {files}; cairn apply . -n shop", (status,))


def good_deploy(cluster, rng):
    before = len(cluster.customers.failures)
    deploy("*.toml", "^release = .*", f"release = {next(RELEASES)}")
    assert not cluster.customers.failures[before:], "requests have failed during a good deploy"


def bad_deploy(cluster, rng):
    job = rng.choice(list(MISTAKES))
    say(f"  of {job}")
    file, right, wrong = MISTAKES[job]
    deploy(file, right, wrong, 1)
    cluster.shows(f"update_rolled_back shop:{job}")
    cluster.customers.await_orders()
    deploy(file, wrong, right)


def flood(cluster, rng):
    sh("""cairn auth role add batch; cairn auth role grant batch readwrite bench/ --prefix
        (umask 077; cairn token create --role batch > batch.token)""")
    bench = "cairn bench put --token-file batch.token --clients 10000 --connections 64 --value-bytes 100 --seconds 30"
    with Program(bench.split()) as flooder:
        cluster.shows("overloaded")
        cluster.customers.await_orders()
        assert flooder.is_running(), f"the shop has taken no orders during the flood: {flooder.output()}"
        flooder.wait()
    sh("cairn auth role delete batch")
    sh("cairn kv del bench/ --prefix")
    sh(f"cairn kv compact {cairn('kv put bench/end now')['revision']} --physical; cairn cluster defragment")


def lose(cluster, rng, host, cut, mend):
    say(f"  of {host}")
    problem = f"{'member_unreachable' if host in SERVERS else 'worker_offline'} {cluster.ids()[host]}"
    has_database = host == cluster.database()
    cut(cluster.machines[host])
    cluster.shows(problem)
    if not has_database:
        cluster.customers.await_orders()
    cluster.watch(rng.uniform(0, 15))
    mend(cluster.machines[host])


def killed_leader(cluster, rng):
    def kill(machine):
        sh(f"ssh {machine.name} systemctl kill --kill-whom=main -s KILL cairn")

    # systemd starts it again.
    lose(cluster, rng, cluster.leader(), kill, lambda _: None)


def power_cut(cluster, rng):
    lose(cluster, rng, rng.choice([cluster.leader(), *WORKERS]), lambda it: it.power_off(), lambda it: it.power_on())


def isolated_leader(cluster, rng):
    lose(cluster, rng, cluster.leader(), lambda it: it.plug(False), lambda it: it.plug(True))


def isolated_worker(cluster, rng):
    lose(cluster, rng, rng.choice(WORKERS), lambda it: it.plug(False), lambda it: it.plug(True))


def blackout(cluster, rng):
    for machine in cluster.machines.values():
        machine.power_off()
    order = rng.sample(SERVERS + WORKERS, len(cluster.machines))
    first = next(host for host in order if host in SERVERS)
    for host in order:
        cluster.machines[host].power_on()
        if host == first:
            cluster.shows("no_leader")


def fill_disk(cluster, rng, host, left="0"):
    say(f"  of {host}")
    problem = f"disk_short {cluster.ids()[host]}"
    filler = cluster.machines[host].data / "filler"
    sh(f"cat /dev/zero > {filler} || truncate -s -{left} {filler}")
    cluster.shows(problem)
    cluster.watch(rng.uniform(10, 25))
    filler.unlink()


def full_server(cluster, rng):
    fill_disk(cluster, rng, rng.choice([cluster.leader(), *SERVERS]))


def full_worker(cluster, rng):
    fill_disk(cluster, rng, rng.choice(WORKERS))


def nearly_full_worker(cluster, rng):
    fill_disk(cluster, rng, rng.choice(WORKERS), "500M")


def rot(cluster, rng):
    """Flips a bit in each copy of a value in a stopped server's state file. Nobody asks for that key until the server has noticed."""
    host = rng.choice([cluster.leader(), *SERVERS])
    say(f"  of {host}")
    problem = f"disk_damaged {cluster.ids()[host]}"
    value = rng.randbytes(100).hex()
    read = f"cairn kv get heirloom --serializable --context prod --endpoints {host}:7400"
    sh(f"cairn kv put heirloom {value}")
    until(f"{host} has the value", lambda: sh(read, None).strip() == value)
    sh(f"ssh {host} systemctl stop cairn")
    (state,) = cluster.machines[host].data.glob("*.redb")
    with state.open("r+b") as file, mmap.mmap(file.fileno(), 0) as content:
        while (at := content.find(value.encode(), 0)) >= 0:
            content[at] ^= 1
    sh(f"ssh {host} systemctl start cairn")
    cluster.shows(problem)
    assert until(f"{host} answers", lambda: sh(read, None)).strip() == value
    until("the state is replaced", lambda: sh(f"ssh {host} rm -v /var/lib/cairn/damaged-state", None))


def wrong_clock(cluster, rng):
    """Restarts a node with a wrong date. Its tasks keep the right one."""
    host, hours = rng.choice([cluster.leader(), rng.choice(SERVERS), rng.choice(WORKERS)]), rng.choice(["+3", "-0.5", "+48"])
    say(f"  of {host}, by {hours} h")
    problem = f"clock_skew {cluster.ids()[host]}"
    settings = "/etc/systemd/system/cairn.service.d/clock.conf"
    variables = f"LD_PRELOAD={FAKETIME} FAKETIME={hours}h FAKETIME_DONT_FAKE_MONOTONIC=1 NO_FAKE_STAT=1"
    restart = f"ssh {host} 'systemctl daemon-reload; systemctl restart cairn'"
    sh(f"""printf '[Service]\\nEnvironment={variables}\\n' | ssh {host} 'cat > {settings}'; {restart}""")
    cluster.shows(problem)
    cluster.customers.await_orders()
    cluster.watch(rng.uniform(10, 25))
    sh(f"ssh {host} rm {settings}; {restart}")


def interrupted_backup(cluster, rng):
    """The database's machine loses its power during a backup. The next backup must work."""
    with Program("cairn volume backup shop:db/0".split()) as backup:
        until("the backup begins", lambda: "db/backup-0" in sh("cairn task list"))
        lose(cluster, rng, cluster.database(), lambda it: it.power_off(), lambda it: it.power_on())
        backup.wait()
    cluster.customers.await_orders()
    until("a backup succeeds", lambda: "is backed up" in sh("cairn volume backup shop:db/0", None))


def rehearsed_restore(cluster, rng):
    """A backup that is taken under orders has all that were answered before it."""
    answered = set(cluster.customers.ledger)
    shop.as_alice("""cairn volume backup shop:db/0; cairn volume restore shop:db/0 --as shop:trial/0
        sed 's/^name = "db"/name = "trial"/; /^.backup.$/,/^$/d; /^bucket/d' db.toml > ../trial.toml; cairn job run ../trial.toml -n shop""")
    stored = shop.as_alice("cairn task exec shop:trial/0 -- psql -Atc 'SELECT cart FROM orders'").split()
    assert answered <= set(stored), f"the backup lacks {answered - set(stored)}"
    sh("cairn job stop shop:trial --remove; until cairn volume delete shop:trial/0; do sleep 1; done")


def lost_database(cluster, rng):
    """The database's machine is lost with its disk. The customers pause, because later orders would not be in the backup."""
    cluster.customers.leave()
    shop.as_alice("cairn volume backup shop:db/0")
    host = cluster.database()
    lose(cluster, rng, host, lambda it: it.replace(), lambda _: shop.as_alice("cairn volume restore shop:db/0"))
    cluster.customers.arrive()
    cluster.follow("Replace a worker", host, 1)


def new_authority(cluster, rng):
    before = len(cluster.customers.failures)
    cluster.follow("Replace the CA")
    assert not cluster.customers.failures[before:], "requests have failed during a change of the CA"
    # Open connections would hide a node that lacks the new one.
    for host in SERVERS:
        sh(f"ssh {host} systemctl restart cairn")
        cluster.recovers()


def rotations(cluster, rng):
    host = rng.choice(SERVERS)
    sh(f"rm secrets/{host}.*; cairn credentials --dir secrets --days 2 {host}; cairn setup {host} --install")
    cluster.shows(f"certificate_expires {cluster.ids()[host]}")
    cluster.follow("Renew a certificate", host)
    cluster.follow("Rotate the cluster token")
    cluster.follow("Rotate the sealing key")
    sh(f"age-keygen | ssh {host} 'cat > /etc/cairn/sealing-key'")
    cluster.shows(f"sealing_key_missing {cluster.ids()[host]}")
    cluster.follow("A missing sealing key", host)


def reboot(cluster, runbook, host):
    boots = cluster.machines[host].boots
    cluster.follow(runbook, host)
    cluster.machines[host].await_boot(boots)


def rebooted_server(cluster, rng):
    reboot(cluster, "Reboot a server", cluster.leader())


def rebooted_worker(cluster, rng):
    host = cluster.database()
    task = cairn(f"task submit --worker {host} --no-rerun -- sleep 35")["id"]
    until("the task runs", lambda: cairn(f"task status {task}")["phase"] == "running")
    reboot(cluster, "Reboot a worker", host)
    assert cairn(f"task status {task}")["phase"] == "succeeded", "the drain has not waited for a task"
    cluster.follow("Reboot a worker", host, 1)


def replaced_server(cluster, rng):
    host = rng.choice(SERVERS)
    lose(cluster, rng, host, lambda it: it.replace(), lambda _: cluster.follow("Replace a server", host))
    until("three voters", lambda: [it["role"] for it in cairn("cluster status")["members"]].count("voter") == 3)


def replaced_worker(cluster, rng):
    host = rng.choice(WORKERS)
    cluster.follow("Replace a worker", host)
    cluster.machines[host].replace()
    cluster.follow("Replace a worker", host, 1)


def moved_database(cluster, rng):
    host = rng.choice([it for it in WORKERS if it != cluster.database()])
    cluster.follow("Move a database", host)
    assert cluster.database() == host


MAINTENANCE = [rotations, new_authority, rebooted_server, rebooted_worker, replaced_server, replaced_worker, moved_database]
ACCIDENTS = [bad_deploy, flood, killed_leader, power_cut, isolated_leader, isolated_worker, blackout, full_server, full_worker, nearly_full_worker,
             rot, wrong_clock]
RESTORES = [interrupted_backup, rehearsed_restore, lost_database]


def endure(cluster, trouble, rng):
    say(trouble.__name__.replace("_", " "))
    customers = cluster.customers
    orders, failures = len(customers.waits), len(customers.failures)
    trouble(cluster, rng)
    cluster.recovers()
    waits, failed = customers.waits[orders:], customers.failures[failures:]
    say(f"  {len(waits)} orders, the slowest in {max(waits):.1f} s; {len(failed)} requests were repeated {failed[-1:] or ''}")
