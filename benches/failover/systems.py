"""Starts each system with its default timers and without TLS. The first three machines are the servers."""

import contextlib
import http.client
import json
import socket
import sys
import time
from pathlib import Path
from typing import Any

from lab import LAB, Machine, sh, until

PORT = 7400
INGRESS = 8080


def request(ip: str, port: int, path: str, body: object = None, timeout: float = 5, key: str = "") -> Any:
    """Sends a POST if there is a body, and otherwise a GET."""
    headers = {"content-type": "application/json"} | ({"idempotency-key": key} if key else {})
    with contextlib.closing(http.client.HTTPConnection(ip, port, timeout=timeout)) as connection:
        try:
            if body is None:
                connection.request("GET", path)
            else:
                connection.request("POST", path, json.dumps(body), headers)
            response = connection.getresponse()
            text = response.read()
        except http.client.HTTPException as error:
            raise OSError(error) from error
    if response.status >= 300:
        raise OSError(f"{response.status} {text[:200]!r}")
    return json.loads(text or "{}")


def endpoints(machines: list[Machine]) -> str:
    return ",".join(f"{machine.ip}:{PORT}" for machine in machines[:3])


def counter(port: str) -> list[str]:
    server = [sys.executable, "-B", "-m", "hypercorn", "--workers", "0", "--bind", f"0.0.0.0:{port}", "counter:app"]
    return ["env", f"PYTHONPATH={Path(__file__).parent}", *server]


def start_cairn(program: str, callers: str, machines: list[Machine], leader: Machine) -> None:
    """The last three machines are the workers, and the first two of them have the instances."""
    def cairn(line: str) -> Any:
        return json.loads(sh(f"cd {LAB}; {program} --endpoints {endpoints(machines)} -o json {line}"))

    def run_job(name: str, command: list[str], lines: str) -> None:
        text = f"name = '{name}'\nrun = 'always'\ncount = 2\ncommand = {json.dumps(command)}\n{lines}"
        (LAB / "job.toml").write_text(text)
        sh(f"{program} --endpoints {endpoints(machines)} job run {LAB}/job.toml")

    for machine in machines:
        is_server, is_worker = machine in machines[:3], machine in machines[-3:]
        line = f"{program} start --data-dir data --listen {machine.ip}:{PORT} --insecure"
        line += " --bootstrap" if machine.number == 1 else f" --join {machines[0].ip}:{PORT}"
        line += f" --ingress {machine.ip}:{INGRESS}" if is_server else " --role worker"
        line += " --keep-tasks --cpu 16" if is_worker else " --role server"
        machine.node = machine.spawn(line)
        until("the first node", lambda: socket.create_connection((machines[0].ip, INGRESS)))
    until("three voters", lambda: sum(it["role"] == "voter" for it in cairn("cluster status")["members"]) == 3)
    until("three workers", lambda: sum(it["status"] == "online" for it in cairn("worker list")) == 3)
    [wanted] = [it["id"] for it in cairn("cluster status")["members"] if it["address"] == f"{leader.ip}:{PORT}"]
    until("the leader", lambda: cairn(f"cluster transfer-leader {wanted}"))
    cairn(f"worker drain m{machines[-1].number}")
    run_job("counter", counter("$PORT_HTTP"), "ports = ['http']\nhealth = { http = '/health' }\ndeployment = 'http'")
    host = ["env", f"CAIRN_ENDPOINTS={endpoints(machines)}", callers, "--role", "host"]
    run_job("host", host, "ports = ['ready']\nhealth = { tcp = 'ready' }")
    cairn(f"worker resume m{machines[-1].number}")


def start_etcd(program: str, servers: list[Machine], leader: Machine) -> None:
    def status(machine: Machine) -> Any:
        return request(machine.ip, PORT, "/v3/maintenance/status", {})

    peers = ",".join(f"m{machine.number}=http://{machine.ip}:7401" for machine in servers)
    for machine in servers:
        client, peer = f"http://{machine.ip}:{PORT}", f"http://{machine.ip}:7401"
        machine.node = machine.spawn(
            f"{program} --name m{machine.number} --data-dir data --initial-cluster {peers} "
            f"--listen-client-urls {client} --advertise-client-urls {client} "
            f"--listen-peer-urls {peer} --initial-advertise-peer-urls {peer}")
    wanted = until("etcd", lambda: status(leader))["header"]["member_id"]
    move = f"{program}ctl --endpoints {endpoints(servers)} move-leader {int(wanted):x}"
    until("the leader", lambda: status(leader).get("leader") == wanted or sh(move) and False)


def start_restate(program: str, servers: list[Machine]) -> None:
    """Each node leads some partitions. Restate runs no programs, so the deployment is on a machine that stays up."""
    addresses = [f"http://{machine.ip}:5122" for machine in servers]
    for machine, address in zip(servers, addresses):
        (machine.dir / "restate.toml").write_text(f"""
            node-name = "m{machine.number}"
            advertised-address = "{address}"
            auto-provision = {json.dumps(machine.number == 1)}
            default-replication = 2
            default-num-partitions = 6
            disable-telemetry = true
            metadata-client.addresses = {json.dumps(addresses)}""")
        machine.node = machine.spawn(f"{program} -c restate.toml")
    servers[2].spawn(" ".join(counter("9080")))
    until("Restate", lambda: request(servers[0].ip, 9070, "/deployments", {"uri": f"http://{servers[2].ip}:9080"}))
    # The nodes first spread the partitions and the metadata among themselves.
    time.sleep(15)
