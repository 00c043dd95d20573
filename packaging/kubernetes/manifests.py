"""Loads the manifests. As a program, checks their schema and the references between them."""

from pathlib import Path
from typing import Any

import kubernetes_validate as schema  # type: ignore
import yaml

Object = dict[str, Any]
HERE = Path(__file__).resolve().parent
VERSIONS = ("1.30", "1.37")
OBJECTS: list[Object] = [item for path in sorted(HERE.rglob("*.yml")) for item in yaml.safe_load_all(path.read_text())]


def find(kind: str, name: str) -> Object:
    [found] = [item for item in OBJECTS if (item["kind"], item["metadata"]["name"]) == (kind, name)]
    return found


MEMBERS = find("StatefulSet", "cairn")
INIT = find("Job", "cairn-init")


def check_schema() -> None:
    # The library is called directly, because its command only warns of an unknown kind.
    for version in VERSIONS:
        for item in OBJECTS:
            schema.validate(item, version, strict=True)
    for right, wrong in (("livenessProbe", "livenesProbe"), ("StatefulSet", "StatefullSet")):
        try:
            schema.validate(yaml.safe_load(yaml.safe_dump(MEMBERS).replace(right, wrong)), VERSIONS[-1], strict=True)
        except (schema.ValidationError, schema.SchemaNotFoundError) as error:
            assert wrong in error.message, error.message
        else:
            raise AssertionError(f"the schema accepts {wrong}")


def check_references() -> None:
    members = MEMBERS["spec"]
    pod = members["template"]["spec"]
    labels = members["template"]["metadata"]["labels"]
    [port] = pod["containers"][0]["ports"]
    peers = find("Service", members["serviceName"])["spec"]
    assert peers["clusterIP"] == "None" and peers["publishNotReadyAddresses"]
    assert members["podManagementPolicy"] == "Parallel"
    for service in (peers, find("Service", "cairn")["spec"]):
        assert service["selector"] == labels
        assert [(p["port"], p["targetPort"]) for p in service["ports"]] == [(port["containerPort"], port["name"])]

    budget = find("PodDisruptionBudget", "cairn")["spec"]
    [spread] = pod["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    assert budget["selector"] == members["selector"] == spread["labelSelector"] == {"matchLabels": labels}
    assert 0 < budget["maxUnavailable"] < members["replicas"] / 2

    init = INIT["spec"]["template"]
    [claim] = members["volumeClaimTemplates"]
    assert find("PersistentVolumeClaim", claim["metadata"]["name"] + "-cairn-0")["spec"] == claim["spec"]
    assert not labels.items() <= init["metadata"]["labels"].items()
    assert init["spec"]["securityContext"] == pod["securityContext"]
    for field in ("image", "resources", "securityContext"):
        assert init["spec"]["containers"][0][field] == pod["containers"][0][field], field


if __name__ == "__main__":
    check_schema()
    check_references()
    print(f"ok: {len(OBJECTS)} objects match the schemas; a misspelt field and a wrong kind do not")
