"""Machines with their own files, processes, network and systemd. This process is the administrator's machine, and has the switch."""

import json
import os
import re
import subprocess
import threading
import time
from pathlib import Path

import waiting
from launching import Program

REPOSITORY = Path(__file__).resolve().parents[2]
LAB = Path(os.environ["LAB"])
SERVERS = ["s1", "s2", "s3"]
WORKERS = ["w1", "w2", "w3"]
ADDRESSES = {name: f"192.168.78.{11 + at}" for at, name in enumerate(SERVERS + WORKERS)}
BEGAN = time.monotonic()


def say(text):
    print(f"{time.monotonic() - BEGAN:6.0f} {text}", flush=True)


def sh(script, statuses=(0,), **options):
    """Runs a script, and returns its output. With `statuses=None` it may fail."""
    command = ["timeout", "600", "bash", "-eo", "pipefail", "-c", script]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, **options)
    assert not statuses or done.returncode in statuses, f"status {done.returncode} of: {script}\n{done.stdout[-3000:]}{done.stderr[-3000:]}"
    return done.stdout


def cairn(line, statuses=(0,)):
    return json.loads(sh(f"cairn -o json {line}", statuses) or "null")


def until(what, condition, seconds=180):
    return waiting.until(what, condition, seconds, pause=0.5)


def sections(page):
    """The `sh` blocks under each heading of a page."""
    parts = re.findall(r"^## (.*?)\n(.*?)(?=^## |\Z)", (REPOSITORY / page).read_text(), re.M | re.S)
    return {heading: re.findall(r"^```sh\n(.*?)^```", text, re.M | re.S) for heading, text in parts}


class Machine:
    """Its disks are in memory, so a power cut loses no write. The simulator covers that."""

    def __init__(self, name):
        self.name = name
        self.dir = LAB / "machines" / name
        self.data = self.dir / "data"
        self.group = Path(os.environ["LAB_CGROUP"], name)
        self.boots = 0
        self.install()

    def install(self):
        sh(f"mount --mkdir -t tmpfs tmpfs {self.dir}; mount --mkdir -t tmpfs -o size=3g,mode=700 tmpfs {self.data}")
        self.power_on()

    def replace(self):
        if self.is_on:
            self.power_off()
        sh(f"umount -l {self.dir}")
        self.install()

    def power_on(self):
        boots = self.boots
        self.is_on = True
        self.thread = threading.Thread(target=self._run, daemon=True)
        self.thread.start()
        self.await_boot(boots)

    def await_boot(self, boots):
        until(f"{self.name} boots", lambda: self.boots > boots)

    def power_off(self):
        self.is_on = False
        # A machine without power closes no connection.
        self.plug(False)
        (self.group / "cgroup.kill").write_text("1")
        self.thread.join()

    def plug(self, is_in):
        sh(f"ip link set {self.name} {'master switch' if is_in else 'nomaster'}")

    def _run(self):
        name, address = self.name, ADDRESSES[self.name]
        while self.is_on:
            sh(f"""mkdir {self.group}; ip netns add {name}
                ip link add {name} master switch up type veth peer name eth0 address 02:00:00:00:00:{address[-2:]} netns {name}
                ip -n {name} address add {address}/24 dev eth0; ip -n {name} link set eth0 up""")
            enter = f"echo 0 > {self.group}/cgroup.procs; exec nsenter --net=/run/netns/{name}"
            boot = ["sh", "-c", f"{enter} unshare -mpuiC --kill-child boot {name}"]
            with Program(boot, cwd=self.dir, stdout=None, stderr=None) as machine:
                (self.dir / "pid").write_text(str(machine.child("systemd")))
                until("systemd answers", lambda: sh(f"ssh {name} systemctl show -p Version", None))
                self.boots += 1
                machine.wait()
            (self.dir / "pid").unlink()
            until("all processes end", lambda: "populated 0" in (self.group / "cgroup.events").read_text())
            sh(f"ip link delete {name}; ip netns delete {name}; find {self.group} -type d -delete")

    def usage(self):
        """The node's memory and open files, and its data directory; `None` while it does not run."""
        node = "cd /proc/$(systemctl show -P MainPID cairn) && grep RssAnon status && ls fd | wc -l && df --output=used /var/lib/cairn"
        numbers = [int(it) for it in re.findall(r"\d+", sh(f"ssh {self.name} '{node}'", None))]
        return {"memory": numbers[0] >> 10, "files": numbers[1], "disk": numbers[2] >> 10} if len(numbers) == 3 else None


def start_bucket():
    """Serves S3 with SeaweedFS, and sets the variables that the production guide asks for."""
    credentials = {"accessKey": "lab", "secretKey": "sesame"}
    identity = {"name": "lab", "credentials": [credentials], "actions": ["Admin", "Read", "Write", "List"]}
    (LAB / "s3.json").write_text(json.dumps({"identities": [identity]}))
    sh("""rm -rf $BUILDS/bucket; mkdir $BUILDS/bucket
        $BUILDS/seaweedfs/bin/weed server -dir $BUILDS/bucket -ip 192.168.78.1 -s3 -s3.config s3.json \
            -master.volumeSizeLimitMB 1024 -volume.max 32 > $BUILDS/bucket.log 2>&1 &""")
    until("S3 answers", lambda: sh("curl -s 192.168.78.1:8333", None))
    os.environ.update(BUCKET="s3:http://192.168.78.1:8333/backups", AWS_ACCESS_KEY_ID="lab", AWS_SECRET_ACCESS_KEY="sesame")


def start_machines(names=ADDRESSES):
    assert sh("ip route") == "", "start this with tests/operations/run, which isolates it"
    (LAB / "hosts").write_text("127.0.0.1 localhost\n" + "".join(f"{address} {name}\n" for name, address in ADDRESSES.items()))
    sh("""mount --bind $LAB/hosts /etc/hosts; mount -t tmpfs tmpfs /run; ip link set lo up
        ip link add switch address 02:00:00:00:00:01 up type bridge; ip address add 192.168.78.1/24 dev switch""")
    start_bucket()
    return {name: Machine(name) for name in names}
