"""examples/shop in the lab, and its customers, who keep their own ledger."""

import contextlib
import http.client
import itertools
import os
import random
import threading
import time

from lab import LAB, REPOSITORY, WORKERS, say, sections, sh, until

CUSTOMERS = 3
THINKING_SECONDS = 1
AVOIDED_SECONDS = 30
README = sections("examples/shop/README.md")


def as_alice(script, statuses=(0,)):
    login = {"CAIRN_USER": "alice", "CAIRN_PASSWORD": (LAB / "secrets/alice.password").read_text().strip()}
    return sh(script, statuses, cwd=LAB / "shop", env=os.environ | login)


def prepare(image="oci:$BUILDS/oci:all"):
    """Copies the shop, with this image in place of the public ones, and follows its README up to the deploy."""
    sh(f"""mkdir -p shop/build; cp -r $BUILDS/{{packages,shop}} shop/build; cp {REPOSITORY}/examples/shop/*.* shop
        sed -Ei "s#^(postgres|python|nginx) = .*#\\1 = '{image}'#" shop/*.toml
        sed -i "s#^bucket = .*#bucket = '$BUCKET'#" shop/db.toml""")
    # A scheduled backup that met an accident would stay a problem for an hour. postgres.py tests the schedule.
    sh(r"""sed -i '/^run = "0 /d' shop/db.toml""")
    sh(*README["Permissions"])


def deploy():
    prepare()
    assert "{tea}" in as_alice(*README["Deploy"])


class Customers:
    """Each repeats a request, at any worker, until it is answered."""

    def __init__(self, is_first_ordered=True):
        self.ledger = {"cart-1": (1, ["tea"])} if is_first_ordered else {}
        self.failures = []
        self.waits = []
        self.failed_at = {}
        self.connect_by_route = None
        self.carts = itertools.count(2)
        self.arrive()

    def arrive(self):
        self.leaving = threading.Event()
        self.threads = [threading.Thread(target=self._shop, daemon=True) for _ in range(CUSTOMERS)]
        for thread in self.threads:
            thread.start()

    def leave(self):
        self.leaving.set()
        until("each customer has its last answer", lambda: not any(thread.is_alive() for thread in self.threads))

    def await_orders(self):
        before = len(self.ledger)
        until("the shop takes orders", lambda: len(self.ledger) > before + CUSTOMERS)

    def _shop(self):
        while not self.leaving.wait(THINKING_SECONDS):
            cart = f"cart-{next(self.carts)}"
            items = sorted(random.sample(["bread", "jam", "milk", "salt", "tea"], 2))
            began = time.monotonic()
            for item in items:
                self._request("PUT", f"/{cart}/{item}")
            self.ledger[cart] = (int(self._request("POST", f"/{cart}")), items)
            self.waits.append(time.monotonic() - began)

    def _choose_worker(self):
        """Like a load balancer, this passes over a proxy that has just given no answer."""
        living = [it for it in WORKERS if it not in self.failed_at or time.monotonic() > self.failed_at[it] + AVOIDED_SECONDS]
        return random.choice(living or WORKERS)

    def _request(self, method, path):
        while True:
            worker = self._choose_worker()
            is_routed = self.connect_by_route and random.random() < 0.5
            try:
                connection = self.connect_by_route(worker) if is_routed else http.client.HTTPConnection(worker, 8080, timeout=5)
                with contextlib.closing(connection):
                    connection.request(method, path)
                    response = connection.getresponse()
                    text = response.read().decode()
                if response.status == 200:
                    return text
                failure = f"{response.status} {text.strip()[:200] if response.status != 502 else ''}"
            except (OSError, http.client.HTTPException) as error:
                failure = repr(error)
                self.failed_at[worker] = time.monotonic()
            self.failures.append(f"{method} {'https' if is_routed else 'http'}://{worker}{path}: {failure}")
            time.sleep(0.2)

    def audit(self):
        """Ends the shopping, and compares the database with the ledger."""
        self.leave()
        stored = as_alice("cairn task exec shop:db/0 -- psql -Atc 'SELECT invoice, cart, items FROM orders'").split()
        expected = {f"{invoice}|{cart}|{{{','.join(items)}}}" for cart, (invoice, items) in self.ledger.items()}
        assert set(stored) == expected, f"lost: {expected - set(stored)}; not ordered: {set(stored) - expected}"
        assert sorted(invoice for invoice, _ in self.ledger.values()) == list(range(1, len(stored) + 1)), "the invoices have gaps"
        say(f"{len(stored)} orders are stored, each once")
