"""Checks the claims of docs/guides/kubernetes.md on running pods, with the commands of that page."""

import json
import shutil
import sys
import time
from signal import SIGKILL, SIGTERM

from manifests import HERE, INIT, MEMBERS, Object
from pods import RUN, Pod, prepare_node, publish, shell
from waiting import until

DEADLINE_SECONDS = 60


def install() -> list[Pod]:
    shell(documented("cairn credentials"))
    name, *files = shell("echo " + documented("create secret").partition(" generic ")[2]).split()
    (RUN / "secrets" / name).mkdir()
    for file in files:
        shutil.copy(file.removeprefix("--from-file="), RUN / "secrets" / name)
    assert Pod(INIT, "cairn-init").program.wait(DEADLINE_SECONDS) == 0
    others = [member(index) for index in range(1, MEMBERS["spec"]["replicas"])]
    assert others[0].probe("startup") is None
    pods = [member(0), *others]
    wait_for_voters(pods)
    publish("cairn.cairn.svc", pods[1].address)
    shell(documented("cairn kv put"))
    return pods


def lose_quorum(pods: list[Pod]) -> None:
    # The leader goes first, so that the others need an election.
    [leader] = [row["address"] for row in status(pods[0])["members"] if row["leader"]]
    first, second, last = sorted(pods, key=lambda pod: not leader.startswith(pod.host))
    first.delete(SIGKILL)
    assert second.probe("liveness") == last.probe("liveness") == 200
    wait_for_ready([second, last])
    second.delete(SIGKILL)
    until("readiness to fail without a quorum", lambda: last.probe("readiness") == 503)
    assert last.probe("liveness") == 200

    last.delete(SIGKILL)
    pods[0] = member(0)
    until("startup to pass without a quorum", lambda: pods[0].probe("startup") == 200)
    assert pods[0].probe("liveness") == 200
    pods[1:] = [member(1), member(2)]


def restart_gracefully(pods: list[Pod]) -> None:
    assert pods[2].delete(SIGTERM) == 0
    pods[2] = member(2)


def lose_volume(pods: list[Pod]) -> None:
    old = status(pods[0])["answered_by"]
    pods[0].delete(SIGKILL)
    shutil.rmtree(RUN / "claims/data-cairn-0")
    refused = member(0)
    assert refused.program.wait(DEADLINE_SECONDS) != 0
    assert f"cairn cluster remove {old}" in refused.program.output()
    pods[1].execute(documented("cluster remove ID").partition(" -- ")[2].replace("ID", str(old)))
    pods[0] = member(0)


def documented(words: str) -> str:
    [line] = [line for line in (HERE / "../../docs/guides/kubernetes.md").read_text().splitlines() if words in line]
    return line


def member(index: int) -> Pod:
    return Pod(MEMBERS, f"{MEMBERS['metadata']['name']}-{index}")


def status(pod: Pod) -> Object:
    return dict(json.loads(pod.execute("cairn cluster status -o json")))


def wait_for_voters(pods: list[Pod]) -> None:
    def all_vote(view: Object) -> bool:
        roles = [row["role"] for row in view["members"] if row["role"] != "removed"]
        return not view["joint"] and roles == ["voter"] * len(pods)

    wait_for_ready(pods)
    until("all members to vote", lambda: all(all_vote(status(pod)) for pod in pods))


def wait_for_ready(pods: list[Pod]) -> None:
    for pod in pods:
        for kind in ("startup", "liveness", "readiness"):
            until(f"the {kind} probe of {pod.name}", lambda: pod.probe(kind) == 200)


def main() -> None:
    prepare_node(sys.argv[1])
    try:
        pods = install()
        cluster = status(pods[0])["cluster_id"]
        for step in (lose_quorum, restart_gracefully, lose_volume):
            start = time.monotonic()
            step(pods)
            wait_for_voters(pods)
            for pod in pods:
                assert status(pod)["cluster_id"] == cluster
                assert "hello" in pod.execute("cairn kv get greeting")
            print(f"ok: {step.__name__}, {time.monotonic() - start:.1f} s", flush=True)
    except Exception:
        for log in sorted(RUN.glob("*.log")):
            print(f"--- {log.name}\n{log.read_text()}", file=sys.stderr)
        raise


if __name__ == "__main__":
    main()
