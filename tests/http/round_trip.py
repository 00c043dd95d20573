"""Deploys jobs with two generated clients, reads them, and sends them back. `clients` runs it."""

import hashlib
import json
import urllib.request

import cairn_client
import openapi_client
from cairn_client import models
from cairn_client.api.default import get_deploy, get_job, get_job_status, put_blob, put_job
from cairn_client.types import File

URL = "http://127.0.0.1:7400"
CONTENT = b"content"
DIGEST = hashlib.sha256(CONTENT).hexdigest()


def jobs(blob):
    """Between them, they have each key that takes values of several types, in each of its forms."""
    pinned = {"name": "web:1", "digest": f"sha256:{DIGEST}", "architecture": "amd64", "layers": [blob]}
    container = {"run": "always", "command": ["serve"], "image": {"name": "web:1", "pinned": pinned}}
    yield container | {
        "count": 2,
        "cpu": 0.5,
        "memory": "128Mi",
        "env": {"TEXT": "a", "DIGITS": "1", "WORD": "true"},
        "ports": ["http", {"admin": 9000}],
        "health": {"http": "/", "port": "http"},
        "volumes": ["data"],
        "template": {"conf": {"text": "a"}, "twice": {"text": "b"}},
        "mounts": {"data": "/data", "conf": {"path": "/conf", "read_only": True}, "twice": ["/a", {"path": "/b"}]},
        "anti_affinity": [{"job": "other", "weight": 50}],
    }
    yield container | {"network": True, "ports": [{"http": 0, "container": 80}], "count": "all"}
    yield {"run": "always", "command": ["serve"], "ports": {"http": 8080}, "cpu": 2, "artifacts": [blob]}
    yield {"run": "0 3 * * *", "step": {"b": {"command": ["true"]}, "a": {"command": ["true"], "after": ["b"]}}}


def stored(name):
    with urllib.request.urlopen(f"{URL}/v1/jobs/{name}") as answer:
        return {key: value for key, value in json.load(answer).items() if key != "name"}


def check(prefix, blob, put, get, status, deploy):
    for number, job in enumerate(jobs(blob)):
        name, control = f"{prefix}-{number}", f"{prefix}-{number}-plain"
        first = put(name, job)
        assert first.changed, first
        assert deploy(first.deploy).job == name
        assert status(name).version == 1
        # The client has lost nothing on the way there...
        request = urllib.request.Request(f"{URL}/v1/jobs/{control}", json.dumps(job).encode(), method="PUT")
        urllib.request.urlopen(request).close()
        assert stored(name) == stored(control)
        # ...nor on the way back.
        again = put(name, get(name))
        assert (again.changed, again.version) == (False, 1), (job, again)


def python_client():
    client = cairn_client.Client(URL, raise_on_unexpected_status=True)

    def put(name, job):
        body = models.JobFile.from_dict(job) if isinstance(job, dict) else job
        return put_job.sync(name, client=client, body=body)

    check(
        "a",
        put_blob.sync(DIGEST, client=client, body=File(CONTENT), name="file").path,
        put,
        lambda name: get_job.sync(name, client=client),
        lambda name: get_job_status.sync(name, client=client),
        lambda deploy: get_deploy.sync(deploy, client=client),
    )


def generator_client():
    api = openapi_client.DefaultApi(openapi_client.ApiClient(openapi_client.Configuration(URL)))

    def put(name, job):
        return api.put_job(name, openapi_client.JobFile.from_dict(job) if isinstance(job, dict) else job)

    blob = api.put_blob(DIGEST, name="file", body=CONTENT).path
    check("b", blob, put, api.get_job, api.get_job_status, api.get_deploy)


python_client()
generator_client()
print("both clients have deployed all jobs, and sent them back unchanged")
