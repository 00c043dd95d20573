"""Stands in for the kubelet: runs a manifest's container as PID 1, with its user, volumes and probes.

Each pod has a network namespace on a private bridge, because all pods listen on 0.0.0.0 and the same port.
Resource limits and seccomp are not applied, and /etc/hosts replaces DNS.
"""

import http.client
import itertools
import os
import re
import shutil
import signal
import ssl
import subprocess
from pathlib import Path

from launching import Program
from manifests import MEMBERS, Object

RUN = Path("/run")
PATH = "/run/bin:/usr/sbin:/usr/bin:/sbin:/bin"
SERIALS = itertools.count(2)
HOSTS: dict[str, str] = {}


def shell(script: str) -> str:
    return subprocess.check_output(["bash", "-ec", script], env={"PATH": PATH, "HOME": str(RUN)}, text=True, timeout=60)


def prepare_node(program: str) -> None:
    assert os.getpid() == 1, "run it through ./check, which creates its namespaces"
    os.umask(0o022)
    shell("""mount -t tmpfs -o mode=755 tmpfs /run; mkdir /run/bin /run/claims /run/secrets
             touch /run/hosts; mount --bind /run/hosts /etc/hosts
             ip link set lo up; ip link add pods up address 02:00:00:00:00:01 type bridge
             ip address add 192.0.2.1/24 dev pods""")
    shutil.copyfile(program, RUN / "bin/cairn")
    (RUN / "bin/cairn").chmod(0o755)


def publish(name: str, address: str) -> None:
    HOSTS[name] = address
    (RUN / "hosts").write_text("".join(f"{ip} {host}\n" for host, ip in HOSTS.items()))


class Pod:
    """A started pod. A later one of the same name gets the same claim and another address."""

    def __init__(self, owner: Object, name: str) -> None:
        serial = next(SERIALS)
        self.name = name
        self.host = f"{name}.{MEMBERS['spec']['serviceName']}.{owner['metadata']['namespace']}.svc"
        self.address = f"192.0.2.{serial}"
        self.network = f"pod{serial}"
        self.root = RUN / self.network
        self.spec = owner["spec"]["template"]["spec"]
        [self.container] = self.spec["containers"]
        self.connect()
        self.mount()
        env = self.environment()
        words: list[str] = self.container["command"] + self.container["args"]
        command = [re.sub(r"\$\((\w+)\)", lambda match: env[str(match[1])], word) for word in words]
        self.program = Program(self.confine(command), RUN / f"{serial:02}-{name}.log", env=env)

    def probe(self, kind: str) -> int | None:
        """Returns the HTTP status, or None without an answer. Like the kubelet, it has no token and no CA."""
        probe = self.container[kind + "Probe"]
        get = probe["httpGet"]
        assert get["scheme"] == "HTTPS"
        [port] = [port["containerPort"] for port in self.container["ports"] if port["name"] == get["port"]]
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        connection = http.client.HTTPSConnection(self.address, port, timeout=probe["timeoutSeconds"], context=context)
        try:
            connection.request("GET", get["path"])
            return connection.getresponse().status
        except (OSError, http.client.HTTPException):
            return None
        finally:
            connection.close()

    def execute(self, command: str) -> str:
        return subprocess.check_output(self.confine(command.split()), env=self.environment(), text=True, timeout=60)

    def delete(self, how: signal.Signals) -> int:
        """Signals the container, and returns its exit status. The pod's address then drops all packets."""
        os.kill(self.program.child(), how)
        status = self.program.wait(self.spec["terminationGracePeriodSeconds"])
        shell(f"ip link delete {self.network}")
        return status

    def connect(self) -> None:
        net = self.network
        shell(f"""ip netns add {net}; ip link add {net} up master pods type veth peer name eth0 netns {net}
                  ip -n {net} address add {self.address}/24 dev eth0
                  ip -n {net} link set eth0 up; ip -n {net} link set lo up""")
        publish(self.host, self.address)

    def mount(self) -> None:
        """Builds a root directory in which the pod's user can write only to its claim."""
        shell(f"""mkdir -p {self.root}/{{etc,proc}}; cd {self.root}
                  for dir in /usr /bin /lib* /dev /run/bin; do mkdir -p .$dir; mount --rbind $dir .$dir; done
                  ln /run/hosts etc/hosts; echo 'hosts: files' > etc/nsswitch.conf""")
        group = self.spec["securityContext"]["fsGroup"]
        volumes = {volume["name"]: volume for volume in self.spec["volumes"]}
        for mount in self.container["volumeMounts"]:
            target = f"{self.root}{mount['mountPath']}"
            os.makedirs(target)
            from_template = {"persistentVolumeClaim": {"claimName": f"{mount['name']}-{self.name}"}}
            volume = volumes.get(mount["name"], from_template)
            if secret := volume.get("secret"):
                shell(f"""cd {target}
                          install -D -g {group} -m {secret['defaultMode']:o} -t ..1 \
                              /run/secrets/{secret['secretName']}/*
                          ln -s ..1 ..data; ln -s ..data/* .""")
            else:
                claim = RUN / "claims" / volume["persistentVolumeClaim"]["claimName"]
                shell(f"install -d -g {group} -m 2770 {claim} {claim}/lost+found; mount --bind {claim} {target}")

    def environment(self) -> dict[str, str]:
        assert self.spec["enableServiceLinks"] is False
        fields = {"metadata.name": self.name}
        return {"PATH": PATH} | {
            item["name"]: item["value"] if "value" in item else fields[item["valueFrom"]["fieldRef"]["fieldPath"]]
            for item in self.container["env"]
        }

    def confine(self, command: list[str]) -> list[str]:
        user = self.spec["securityContext"]
        return [
            "nsenter", f"--net=/run/netns/{self.network}",
            "unshare", "--pid", "--fork", "--mount-proc", f"--root={self.root}",
            "setpriv", f"--reuid={user['runAsUser']}", f"--regid={user['runAsGroup']}", f"--groups={user['fsGroup']}",
            "--no-new-privs", "--bounding-set=-all", *command,
        ]
