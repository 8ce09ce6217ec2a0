"""The manifests of deploy/, and a generated site without zones that backs up to a folder. It runs in lab.sh."""

import re
import shutil
from functools import partial

from raftpay import __version__
from tests.campaigns.containers.lab import FOLDER, OWNER, grant_namespace
from tests.campaigns.containers.page import block, shell
from tests.campaigns.containers.shop import Shop
from tests.campaigns.systemd.debian import ROOT

SHARED_VOLUME = f"""
apiVersion: v1
kind: PersistentVolume
metadata: {{name: shared}}
spec: {{capacity: {{storage: 1Gi}}, accessModes: [ReadWriteMany], hostPath: {{path: {FOLDER}/shared}}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: shared}}
spec: {{storageClassName: "", accessModes: [ReadWriteMany], resources: {{requests: {{storage: 1Gi}}}}}}
"""


def command_in_head(name):
    return "\n".join(re.findall(r"^#   (.*)", (ROOT / "deploy" / name).read_text(), re.MULTILINE))


def plain_manifests():
    site = FOLDER / "pay"
    sh = partial(shell, site)
    shell(FOLDER, grant_namespace("default"))
    shutil.copytree(ROOT / "deploy", FOLDER / "deploy")
    more = "--gateway edge=raftpay-gateway.default.svc --relay edge --webhook https://shop.example --token shop=payer"
    create = block("kubectl create configmap", ("--cluster pay", f"--cluster pay {more}"))
    assert "granted the tokens of shop, relay" in shell(FOLDER, create + block("tar c cluster.toml"))
    shell(site / "edge/gateway", command_in_head("kubernetes-gateway.yaml").replace(" gateway.", " tls."))
    shell(site / "edge/relay", command_in_head("kubernetes-relay.yaml"))
    sh("kubectl apply -f ../deploy/kubernetes-gateway.yaml -f ../deploy/kubernetes-relay.yaml")
    sh("kubectl rollout status deployment --timeout=10m")
    shop = Shop(["https://raftpay-gateway.default.svc"], site)
    with shop.during("a pod of the plain manifest is restarted"):
        sh(block("kubectl delete pod raftpay-2"))
        sh("kubectl exec raftpay-0 -- raftpay node ready --name raftpay-2 --deadline 600")
    shop.check_events()
    sh("kubectl delete statefulset,deployment --all")


def site_with_a_shared_folder():
    (FOLDER / "shared").mkdir()
    shutil.chown(FOLDER / "shared", 10001)
    nodes = "--node a --node b --node c --spare d --gateway a --peer-port 8101 --client-port 8201 --metrics-port 8701"
    backup = "--backup file:///mnt/backup --backup-claim shared"
    shell(FOLDER, f"raftpay init --cluster small --kubernetes --image raftpay:{__version__} {nodes} {backup}")
    sh = partial(shell, FOLDER / "small")
    sh(f"{grant_namespace('small')}; {OWNER} -n small create -f - <<< '{SHARED_VOLUME}'")
    sh(f"{OWNER} -n small create quota memory --hard=limits.memory=1Ti")
    with (FOLDER / "small/kustomization.yaml").open("a") as file:
        file.write(block("resources/limits"))
    sh("kubectl apply -k .; ./raftpay.sh found --deadline 600; ./raftpay.sh restart d")
    sh(block("first-test", ("-n pay", "-n small")))
    # A node that was replaced while it ran must not count for the disruption budget.
    sh(block("member replace", ("n2", "a")))
    sh("kubectl -n small wait --for=condition=Ready=false --timeout=2m pod/raftpay-a-0")


if __name__ == "__main__":
    plain_manifests()
    site_with_a_shared_folder()
