"""A site behind Traefik, with certificates from Pebble, under steady requests. Then the HTTPS guide on a bare machine."""

import functools
import json
import re
import socket
import ssl
import time
from concurrent.futures import ThreadPoolExecutor, wait
from http.client import HTTPException, HTTPSConnection

from cluster import production
from lab import ADDRESSES, LAB, REPOSITORY, SERVERS, WORKERS, say, sections, sh, until

HOST = "shop.example.org"
ADMIN = "192.168.78.1"
FLOATING = "192.168.78.10"
GUIDE = "docs/guides/https.md"
ACME = f"--acme-directory https://{ADMIN}:14000/dir --acme-ca pebble.pem"
CURL = "curl -sS --cacert root.pem"
JOB = f"""name = "web"
run = "always"
count = 3
artifacts = ["{REPOSITORY}/tests/operations/echo.py"]
command = ["/usr/bin/python3", "echo.py"]
env = {{ RELEASE = "{{var:release}}" }}
ports = ["http"]
health = {{ http = "/" }}
update = {{ min_healthy = "2s" }}
route = {{ hosts = ["{HOST}"] }}
"""


def start_pebble(validity=90):
    """Its certificates last for this many seconds, and each is renewed after two thirds of that."""
    settings = {"listenAddress": ":14000", "managementListenAddress": ":15000", "certificate": "pebble.pem", "privateKey": "pebble.key"}
    (LAB / "pebble.json").write_text(json.dumps({"pebble": settings | {"httpPort": 80, "tlsPort": 443, "certificateValidityPeriod": validity}}))
    sh(f"""openssl req -x509 -newkey rsa:2048 -nodes -keyout pebble.key -out pebble.pem -subj /CN=pebble \
            -addext subjectAltName=IP:{ADMIN} -addext basicConstraints=CA:false
        pebble-challtestsrv -defaultIPv6 '' -http01 '' -https01 '' -tlsalpn01 '' > /dev/null 2>&1 &
        PEBBLE_VA_NOSLEEP=1 PEBBLE_AUTHZREUSE=0 pebble -config pebble.json -dnsserver 127.0.0.1:8053 > $BUILDS/pebble.log 2>&1 &""")
    until("Pebble answers", lambda: sh(f"curl -sf --cacert pebble.pem https://{ADMIN}:15000/roots/0 | tee root.pem", None))


def point_dns(address, machines):
    sh(f"""curl -sf -d '{{"ip": "{address}"}}' 127.0.0.1:8055/set-default-ipv4""")
    for name in machines:
        sh(f"ssh {name} 'echo {address} {HOST} >> /etc/hosts'")


@functools.cache
def trust():
    return ssl.create_default_context(cafile=LAB / "root.pem")


def connect(address):
    connection = HTTPSConnection(HOST)
    connection.sock = trust().wrap_socket(socket.create_connection((address, 443), 10), server_hostname=HOST)
    return connection


def visit(address):
    """The site's answer with the certificate's serial number, or the error as a text."""
    try:
        connection = connect(address)
        with connection.sock:
            serial = connection.sock.getpeercert()["serialNumber"]
            connection.request("GET", "/")
            response = connection.getresponse()
            return json.load(response) | {"serial": serial} if response.status == 200 else f"status {response.status}"
    except (OSError, HTTPException) as error:
        return repr(error)


def is_served(address):
    return isinstance(visit(address), dict)


def under_requests(what, action, workers=WORKERS):
    """Begins ten requests a second at each of these proxies, however long they take. Returns the start times of the failed ones."""
    visits = []
    with ThreadPoolExecutor(200) as pool:
        acting = pool.submit(action)
        while not wait([acting], 0.1).done:
            visits += [(time.monotonic(), pool.submit(visit, ADDRESSES[name])) for name in workers]
    acting.result()
    failed = [(began, it.result()) for began, it in visits if isinstance(it.result(), str)]
    say(f"{what}: {len(failed)} of {len(visits)} requests failed {sorted({why for _, why in failed}) or ''}")
    return [began for began, _ in failed]


def make_proxy_image():
    sh("""rm -rf oci; mkdir -p image/bin; cp $BUILDS/traefik/bin/traefik image/bin
        cp -L --parents /lib64/ld-linux-x86-64.so.2 image
        umoci init --layout oci; umoci new --image oci:traefik; umoci insert --image oci:traefik image /""")


def go_live(cluster):
    make_proxy_image()
    sh(f"cairn proxy enable --email ops@example.org {ACME} --image oci:oci:traefik")
    (LAB / "web.toml").write_text(JOB)
    assert "the CA says" in sh("cairn job run web.toml --var release=1 2>&1"), "the deploy quotes the CA while DNS is wrong"
    cluster.shows("route_certificate web")
    point_dns(ADDRESSES["w1"], SERVERS)
    until("every worker serves the site", lambda: all(is_served(ADDRESSES[name]) for name in WORKERS), 45)
    say(sh("cairn route list"))
    assert visit(ADDRESSES["w2"])["client"] == ADMIN
    assert sh(f"curl -s -o /dev/null -w '%{{redirect_url}}' -H Host:{HOST} w3/a?b") == f"https://{HOST}/a?b"
    sh("ip address add fd78::1/64 dev switch nodad; ssh w3 ip address add fd78::3/64 dev eth0 nodad")
    assert visit("fd78::3")["client"] == "fd78::1"


def pass_requests_on(_cluster):
    def ask(path):
        return sh(f"{CURL} --connect-to ::w2 --path-as-is -H Forwarded:for=10.0.0.1 'https://{HOST}{path}'", None)

    def arrives(path):
        return f'"path": "{path}"'

    assert ask("/.well-known/acme-challenge/token").startswith("token."), "a CDN gets the answer to a challenge"
    assert '"forwarded": null' in ask("/")
    assert arrives("/a/c?d=1%3B2&e=%20") in ask("/a//b/../c?d=1;2&e=%20")
    (LAB / "raw.toml").write_text(JOB.replace(f'"{HOST}"] }}', f'"{HOST}"], raw_path = true }}'))
    assert "--raw-paths" in sh("cairn job run raw.toml --var release=1 2>&1 || true")
    sh("cairn proxy enable --raw-paths")
    assert arrives("/a/b") in ask("/a//b")
    assert ask("/a/../b").startswith("404")
    sh("cairn job run raw.toml --var release=1")
    until("a raw route gets its path", lambda: arrives("/a//b/../c") in ask("/a//b/../c"))


def await_renewal():
    serial = visit(ADDRESSES["w1"])["serial"]
    until("all proxies have a new certificate", lambda: all(visit(ADDRESSES[name])["serial"] != serial for name in WORKERS), 80)


def lose_nothing(cluster):
    def restart_nodes():
        for name in SERVERS + WORKERS:
            sh(f"ssh {name} systemctl restart cairn")
            until("no problem is listed", lambda: not cluster.look())

    def remove_servers():
        for verb in ["stop", "start"]:
            sh("".join(f"ssh {name} systemctl {verb} cairn & " for name in SERVERS) + "wait")
            cluster.watch(15)

    def update():
        sh("cairn job run web.toml --var release=2")
        until("the old instances have ended", lambda: sum(int(sh(f"ssh {name} pgrep -xc python3", None)) for name in WORKERS) == 3)

    websocket = connect(ADDRESSES["w1"]).sock
    upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA=="
    websocket.sendall(f"GET / HTTP/1.1\r\nHost: {HOST}\r\n{upgrade}\r\n\r\n".encode())
    assert websocket.recv(1000).startswith(b"HTTP/1.1 101")
    digest = sh("head -c 300M /dev/urandom | tee upload | sha256sum").split()[0]
    upload = ThreadPoolExecutor().submit(sh, f"{CURL} --connect-to ::w2 --limit-rate 4M -T upload https://{HOST}")
    for what, action in [("a renewal", await_renewal), ("absent servers", remove_servers), ("a restart of the nodes", restart_nodes)]:
        assert not under_requests(what, action)
        websocket.sendall(b"\x81\x81\0\0\0\0x")
        assert websocket.recv(3) == b"\x81\x01x"
    assert json.loads(upload.result()) == digest
    assert not under_requests("an update", update)
    assert visit(ADDRESSES["w1"])["release"] == "2"


def lose_worker(cluster):
    def cut_power():
        cluster.machines["w3"].power_off()
        until("its address is withdrawn", lambda: f'"worker":{worker}' not in sh("cairn kv list --prefix /services/web/ -o simple"))
        withdrawn.append(time.monotonic())
        cluster.watch(10)

    configuration = re.search(r"^global_defs.*?^(?=```)", (REPOSITORY / GUIDE).read_text(), re.M | re.S)[0]
    (LAB / "keepalived.conf").write_text(configuration.replace("203.0.113.10", FLOATING))
    for name in reversed(WORKERS):
        sh(f"scp keepalived.conf {name}:/etc/keepalived; ssh {name} systemctl start keepalived")
        until("the floating address is served", lambda: is_served(FLOATING))
    worker, withdrawn = cluster.ids()["w3"], []
    assert all(began < withdrawn[0] for began in under_requests("a killed worker", cut_power, ["w1", "w2"]))
    assert is_served(FLOATING)
    cluster.machines["w3"].power_on()
    until("its proxy is back", lambda: is_served(ADDRESSES["w3"]))


def name_faults(cluster):
    sh("ssh w2 iptables -I INPUT -i eth0 -p tcp --dport 20000:29999 -j DROP")
    assert "firewalls must allow" in sh("cairn job scale web 4 2>&1"), "the deploy names the firewall"
    cluster.shows("path_broken")
    sh("ssh w2 iptables -F INPUT; cairn job stop web")
    until("a route without instances answers 503", lambda: visit(ADDRESSES["w1"]) == "status 503")
    until("no problem is listed", lambda: not cluster.look())


def follow_guide(cluster):
    cluster.machines["w3"].replace()
    point_dns(ADDRESSES["w3"], ["w3"])
    script = "".join(block for blocks in sections(GUIDE).values() for block in blocks)
    (LAB / "guide").write_text(script.replace("--email", f"{ACME} --email").replace("curl", CURL))
    sh("scp guide cairn.deb pebble.pem root.pem w3:/root; scp $BUILDS/traefik/bin/traefik w3:/usr/bin")
    assert sh("ssh w3 'cd /root; bash -e guide'").endswith("Hello")


if __name__ == "__main__":
    with production() as cluster:
        start_pebble()
        try:
            for part in [go_live, pass_requests_on, lose_nothing, lose_worker, name_faults, follow_guide]:
                part(cluster)
        finally:
            sh("cairn job logs cairn-proxy:traefik > $BUILDS/traefik.log 2>&1", None)
    say("6 passed, 0 failed")
