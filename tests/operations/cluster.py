"""The cluster of the production guide with the shop, as its operator sees it."""

import contextlib
import os
import re
import time

import shop
from lab import SERVERS, WORKERS, cairn, say, sections, sh, start_machines, until

RUNBOOKS = sections("docs/guides/runbooks.md")
# It is listed until an instance has been healthy for ten minutes.
LINGERING = "service_failing"


class Cluster:
    def __init__(self, machines):
        self.machines = machines
        self.followed = set()
        self.problems = []
        self.customers = None

    def status(self):
        return cairn("cluster status --check", None) or {}

    def look(self):
        """The kinds of problems, each also with its subject's name. New ones are printed."""
        known = {(it["kind"], it["name"]) for it in self.problems}
        self.problems = self.status().get("problems", [{"kind": "no_answer", "name": "", "text": ""}])
        for it in self.problems:
            if (it["kind"], it["name"]) not in known:
                say(f"  {it['kind']}: {it['text']}")
        return {form for it in self.problems for form in (it["kind"], f"{it['kind']} {it['name']}")}

    def shows(self, problem):
        until(f"the problem {problem} is listed", lambda: problem in self.look(), 60)

    def watch(self, seconds):
        end = time.monotonic() + seconds
        until("the time has passed", lambda: self.look() is not None and time.monotonic() > end)

    def recovers(self):
        until("no problem is listed", lambda: all(it.startswith(LINGERING) for it in self.look()))
        self.customers.await_orders()

    def ids(self):
        members = {it["address"].split(":")[0]: it["id"] for it in cairn("cluster status")["members"]}
        workers = {it["name"]: it["id"] for it in cairn("worker list")}
        return {name: members[name] for name in SERVERS} | {name: workers[name] for name in WORKERS}

    def name_of(self, id):
        return next(name for name, other in self.ids().items() if other == id)

    def leader(self):
        return self.name_of(cairn("cluster status")["leader"])

    def database(self, volume="shop_db"):
        return self.name_of(next(it["worker"] for it in cairn("volume list") if it["state"] == "current" and it["name"].startswith(volume)))

    def follow(self, runbook, host="", block=0, **options):
        """Runs a block of a runbook, for another host than its example's."""
        say(f"  {runbook} {host}")
        sh(re.sub(r"\Ahost=.*", f"host={host}", RUNBOOKS[runbook][block]), **options)
        self.followed.add((runbook, block))


@contextlib.contextmanager
def open_shop():
    """Follows the guides up to the first customers."""
    with production() as cluster:
        shop.deploy()
        cluster.customers = shop.Customers()
        cluster.recovers()
        yield cluster
        cluster.customers.audit()


@contextlib.contextmanager
def production():
    """Follows the production guide. The nodes' logs outlast the lab."""
    cluster = Cluster(start_machines())
    # The lab's directory is the one in which the guide works.
    sh("mkdir .cairn; ln -s $LAB .cairn/prod")
    os.environ["WORKERS"] = " ".join(WORKERS)
    try:
        for blocks in sections("docs/guides/production.md").values():
            sh("".join(blocks))
        yield cluster
    except BaseException:
        print(*cluster.problems, *(cluster.customers.failures[-10:] if cluster.customers else []), sep="\n")
        raise
    finally:
        sh("cairn events > $BUILDS/events.log", None)
        for name in cluster.machines:
            sh(f"ssh {name} journalctl > $BUILDS/{name}.log", None)
