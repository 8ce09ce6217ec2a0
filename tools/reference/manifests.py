"""The plain manifests in deploy/. Each has a written head; the rest comes from the templates of `init --kubernetes`."""

from pathlib import Path

import raftpay
from raftpay.admin.kubernetes.templating import render

FOLDER = Path(__file__).resolve().parents[2] / "deploy"
MARK = "# The rest of this file is generated from raftpay/admin/kubernetes/templates by `make reference`.\n"
COMMON = {
    "image": f"raftpay:{raftpay.__version__}",
    "storage": "20Gi",
    "addresses": tuple(f"--address=raftpay-{number}.raftpay:7201" for number in range(3)),
    **dict.fromkeys(("zone", "affinity", "service_account", "storage_class")),
    **dict.fromkeys(("backup_variables", "backup_mounts", "backup_volumes")),
}
NODES = {
    "name": "raftpay",
    "labels": {"app": "raftpay"},
    "replicas": 3,
    "unavailable_max": 1,
    "available_min": None,
    "name_field": "metadata.name",
    "secret": "raftpay-tls",
    "key_mount": {"name": "backup", "mountPath": "/var/lib/raftpay/backup"},
    "peer_port": 7101,
    "client_port": 7201,
    "metrics_port": 9701,
}


def pair(name: str, port: int) -> dict[str, object]:
    return {"name": name, "labels": {"app": name}, "replicas": 2, "port": port, "secret": name}


# The templates of each file, and their values.
FILES: dict[str, tuple[list[str], dict[str, object]]] = {
    "kubernetes.yaml": (["nodes", "node"], NODES),
    "kubernetes-gateway.yaml": (["gateways", "gateway"], pair("raftpay-gateway", 7300) | {"ca_secret": "raftpay-tls"}),
    "kubernetes-relay.yaml": (["relays", "relay"], pair("raftpay-relay", 9702)),
    "kubernetes-verify.yaml": (["verify"], {"source": "--from=$(TARGET)", "secret": "raftpay-verify"}),
}


def generated(name: str) -> str:
    """The file as it should be."""
    head, mark, _ = (FOLDER / name).read_text().partition(MARK)
    assert mark, f"{name} lacks the line {MARK}"
    templates, values = FILES[name]
    return head + mark + "---\n".join(render(template, COMMON | values) for template in templates)
