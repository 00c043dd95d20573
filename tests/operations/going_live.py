"""The guide to going live as written, in one shell. Only the images, the certificate authority and the project are the lab's."""

import re

from lab import ADDRESSES, LAB, REPOSITORY, SERVERS, cairn, say, sections, sh, start_machines, until
from sites import ACME, CURL, HOST, make_proxy_image, point_dns, start_pebble

GUIDE = (REPOSITORY / "docs/guides/going-live.md").read_text()
PROJECT = """name: shop
services:
  db:
    image: IMAGE
    user: postgres
    command: [sh, -c, "[ -e /data/pg ] || initdb -D /data/pg; exec postgres -D /data/pg -k /tmp"]
    environment: { PGHOST: /tmp }
    healthcheck: { test: [CMD, pg_isready], interval: 1s }
    volumes: ["data:/data"]
  web:
    image: IMAGE
    command: [python3, -m, http.server, "8000"]
    depends_on: [db]
volumes:
  data:
"""
# What happens between two blocks of the guide: the customers order, and the reader waits "a few seconds".
BEFORE = {
    "cairn proxy enable": "cairn compose exec db psql -U postgres -c 'CREATE TABLE orders AS SELECT generate_series(1, 42)'",
    "cairn cluster status": "until [ $(cairn cluster status | grep -c 'voter.*serving') = 3 ]; do sleep 1; done",
}
SEPARATOR = "-- end of block --"


def steps():
    """Each block as commands, with the output that the guide shows after it."""
    for kind, text, shown in re.findall(r"^```(sh|yaml)\n(.*?)^```\n(?:\n```text\n(.*?)^```)?", GUIDE, re.M | re.S):
        if kind == "yaml":
            yield f"cat > {text.split()[1]} <<'END'\n{text}END\n", ""
            continue
        before = "".join(f"{line}\n" for start, line in BEFORE.items() if text.startswith(start))
        yield before + text.replace("--email", f"{ACME} --image oci:oci:traefik --email").replace("curl", CURL), shown


def follow():
    script = "exec 2>&1\n" + "".join(f"{commands}echo {SEPARATOR}\n" for commands, _ in steps())
    outputs = sh(script).split(SEPARATOR)
    for (commands, shown), output in zip(steps(), outputs):
        print(f"{commands}{output}")
        for line in shown.splitlines():
            pattern = ".*".join(r"\s+".join(map(re.escape, part.split(" "))) for part in re.sub(" +", " ", line.strip()).split("…"))
            assert re.search(pattern, output), f"no line {line!r}"


def lose_first_machine(machines):
    """What the guide promises: the site moves by itself, and one command brings the database back."""
    machines["s1"].power_off()
    # The lost machine still counts as online.
    print(sh("cairn volume restore shop-db/0 2>&1"))
    until("another machine serves the site", lambda: sh(f"{CURL} -f -m 5 --connect-to ::s2 https://{HOST}", None))
    count = "cairn compose exec db psql -U postgres -Atc 'SELECT count(*) FROM orders'"
    until("the database has its orders", lambda: sh(count, None).strip() == "42")


def follow_runbook(heading):
    for block in sections("docs/guides/runbooks.md")[heading]:
        sh(f"cd ~/.cairn/prod; cp $LAB/cairn.deb .\n{block.replace('host=s3', 'host=s1')}")


def replace_first_machine(machines):
    """The fresh machine gets its files after every key has been rotated."""
    machines["s1"].replace()
    follow_runbook("Replace a server")
    until("three members vote", lambda: sh("cairn cluster status | grep -c 'voter.*serving'", None).strip() == "3")


def download_backup():
    """The servers have backed themselves up, and the reader's directory opens that."""
    sh("""cd ~/.cairn/prod
        cairn snapshot download last.backup --from "$(cat secrets/repository)" --env-file secrets/restic.env --identity secrets/backup.key
        cairn snapshot status last.backup""")


if __name__ == "__main__":
    machines = start_machines(SERVERS)
    start_pebble(validity=86400)
    make_proxy_image()
    point_dns(ADDRESSES["s1"], SERVERS)
    sh(f"echo {ADDRESSES['s1']} {HOST} >> /etc/hosts")
    (LAB / "compose.yaml").write_text(PROJECT.replace("IMAGE", sh("echo -n oci:$BUILDS/oci:all")))
    try:
        follow()
        until("no problem is listed", lambda: cairn("cluster status --check", None)["problems"] == [])
        download_backup()
        for heading in ["Rotate the cluster token", "Rotate the sealing key", "Replace the CA"]:
            follow_runbook(heading)
        lose_first_machine(machines)
        replace_first_machine(machines)
    finally:
        for name in machines:
            sh(f"ssh {name} journalctl > $BUILDS/{name}.log", None)
    say("7 passed, 0 failed")
