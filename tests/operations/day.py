"""day.py SEED MINUTES: the shop through every trouble in a seeded order, and through more until the time is over."""

import random
import sys
import time

import shop
import sites
import troubles
from cluster import LINGERING, open_shop
from growth import SLACK, levels_off
from lab import ADDRESSES, SERVERS, WORKERS, cairn, say, sh, until


def order(rng, seconds):
    end = time.monotonic() + seconds
    every = [troubles.good_deploy, *troubles.ACCIDENTS, *troubles.MAINTENANCE, *troubles.RESTORES]
    yield from rng.sample(every, len(every))
    while time.monotonic() < end:
        yield rng.choice(every)


def add_route(cluster):
    """From here on, half of the customers' requests go through the cluster's proxy."""
    # A renewal that met an accident would wait for minutes. sites.py tests renewals.
    sites.start_pebble(validity=86400)
    sites.make_proxy_image()
    sites.point_dns(ADDRESSES["w1"], SERVERS)
    sh(f"cairn proxy enable --email ops@example.org {sites.ACME} --image oci:oci:traefik; cairn route grant example.org shop")
    shop.as_alice(f"""sed -i '/^ports/a route = {{ hosts = ["{sites.HOST}"], port = "http" }}' web.toml; cairn apply . -n shop""")
    cluster.customers.connect_by_route = sites.connect
    cluster.recovers()


def await_site():
    """A new worker first fetches the proxy's image. That is no problem for a minute."""
    for host in WORKERS:
        request = f"{sites.CURL} -f -m 5 --connect-to ::{host} -X PUT https://{sites.HOST}/window-shopper/tea && echo served"
        until(f"{host} serves the site", lambda: "served" in sh(request, None), 60)


def check_level(samples):
    """Checks that no resource keeps growing, by the node of each role that uses most."""
    for hosts in (SERVERS, WORKERS):
        for what, slack in SLACK.items():
            peaks = [max(sample[host][what] for host in hosts) for sample in samples]
            say(f"{what} of {' '.join(hosts)}: {peaks}")
            assert levels_off(peaks, slack), f"{what} does not level off"


seed, minutes = map(int, sys.argv[1:])
rng = random.Random(seed)
with open_shop() as cluster:
    add_route(cluster)
    samples = []
    for trouble in order(rng, minutes * 60):
        troubles.endure(cluster, trouble, rng)
        await_site()
        samples.append({host: until(f"{host} runs", it.usage) for host, it in cluster.machines.items()})
    check_level(samples)
    until(f"not even {LINGERING} is listed", lambda: not cluster.look(), 660)
    # A trigger is refused while a scheduled run is active.
    cairn("job pause shop:report")
    until("no report runs", lambda: "shop:report" not in sh("cairn task list"), 30)
    cairn("job trigger shop:report")
say(f"{len(samples)} passed, 0 failed")
