"""day.py SEED MINUTES: the shop through every trouble in a seeded order, and through more until the time is over."""

import random
import sys
import time

import troubles
from cluster import LINGERING, open_shop
from growth import SLACK, levels_off
from lab import SERVERS, WORKERS, cairn, say, sh, until


def order(rng, seconds):
    end = time.monotonic() + seconds
    every = [troubles.good_deploy, *troubles.ACCIDENTS, *troubles.MAINTENANCE]
    yield from rng.sample(every, len(every))
    while time.monotonic() < end:
        yield rng.choice(every)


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
    samples = []
    for trouble in order(rng, minutes * 60):
        troubles.endure(cluster, trouble, rng)
        samples.append({host: until(f"{host} runs", it.usage) for host, it in cluster.machines.items()})
    check_level(samples)
    until(f"not even {LINGERING} is listed", lambda: not cluster.look(), 660)
    # A trigger is refused while a scheduled run is active.
    cairn("job pause shop:report")
    until("no report runs", lambda: "shop:report" not in sh("cairn task list"), 30)
    cairn("job trigger shop:report")
say(f"{len(samples)} passed, 0 failed")
