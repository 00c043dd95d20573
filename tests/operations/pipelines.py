"""Deploys the shop as the guide to CI says: with a limited token, twice at once, from a registry, and beside a strict collector."""

import json
import os
import sys
from concurrent.futures import ThreadPoolExecutor

import shop
from cluster import production
from lab import LAB, WORKERS, cairn, say, sections, sh, until

sys.path.insert(0, os.environ["BUILDS"] + "/collector")
import grpc  # noqa: E402

GUIDE = sections("docs/guides/deploying.md")
REGISTRY = "127.0.0.1:5000"
COLLECTOR = "192.168.78.1:4317"


def start_registry():
    settings = {"version": "0.1", "storage": {"filesystem": {"rootdirectory": str(LAB / "registry")}}, "http": {"addr": REGISTRY}}
    (LAB / "registry.yml").write_text(json.dumps(settings))
    sh("docker-registry serve registry.yml >> requests 2> /dev/null &")
    until("the registry answers", lambda: sh(f"curl -s {REGISTRY}/v2/", None))
    sh(f"skopeo copy -q --dest-tls-verify=false oci:$BUILDS/oci:all docker://{REGISTRY}/all:1; : > requests")


def requests(kind):
    """The registry's downloads of manifests or blobs so far."""
    return (LAB / "requests").read_text().count(f"GET /v2/all/{kind}/")


def start_collector(taken):
    """It refuses every call that has the word `poison`, as Loki refuses one with a line that is too long."""
    def export(request, context):
        if b"poison" in request:
            context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "line too long")
        taken.append(request)
        return b""

    server = grpc.server(ThreadPoolExecutor(2))
    service = "opentelemetry.proto.collector.logs.v1.LogsService"
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(service, {"Export": grpc.unary_unary_rpc_method_handler(export)})])
    server.add_insecure_port(COLLECTOR)
    server.start()
    return server


def pipeline(release, status=0):
    token = (LAB / "secrets/pipeline.token").read_text().strip()
    env = os.environ | {"CAIRN_TOKEN": token, "RELEASE": str(release), "COMMIT": f"commit {release}"}
    return sh("exec 2>&1\n" + GUIDE["Apply the folder"][0], (status,), cwd=LAB / "shop", env=env)


def states():
    return [(it["note"], it["state"]) for it in cairn("deploy list -n shop")]


with production() as cluster:
    for host in WORKERS:
        sh(f"""echo 'otlp_logs = "http://{COLLECTOR}"' | ssh {host} 'cat >> /etc/cairn/cairn.toml; systemctl restart cairn'""")
    start_registry()
    shop.prepare(f"{REGISTRY}/all:1")
    sh(*GUIDE["Give the pipeline a token"])
    pipeline(1)
    # Four jobs have the image.
    assert requests("manifests") <= 3, (LAB / "requests").read_text()

    cluster.shows("logs_unshipped")
    taken = []
    collector = start_collector(taken)
    sh("cairn run -- sh -c 'echo before; echo poison; echo afterwards'")
    until("the lines around the refused one arrive", lambda: all(any(word in it for it in taken) for word in (b"before", b"afterwards")))
    cluster.customers = shop.Customers(is_first_ordered=False)
    cluster.recovers()

    before = requests("manifests"), requests("blobs")
    with ThreadPoolExecutor() as pool:
        older = pool.submit(pipeline, 2, 6)
        until("the older pipeline changes a job", lambda: cairn("job status shop:orders")["version"] == 2)
        pipeline(3)
        say(older.result().splitlines()[-1])
    assert states() == [("commit 3", "succeeded"), ("commit 2", "superseded"), ("commit 1", "succeeded")], states()
    for job in ["orders", "web"]:
        assert 'RELEASE = "3"' in sh(f"cairn job export shop:{job}")
    assert (requests("manifests"), requests("blobs")) == (before[0] + 2, before[1])
    print(sh("cairn deploy list -n shop"))
    cluster.recovers()
    cluster.customers.audit()
say("1 passed, 0 failed")
