"""The peer for the API: Kubernetes' control plane, with Copepod's network path, audit policy and encryption at rest."""

import base64
import json
import os
import secrets
import signal
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from qualification.control_plane import control_plane
from qualification.lab import ROOT, Failure, Lab


def protections(data: Path) -> list[str]:
    """Writes the audit policy and the encryption's configuration, and returns their flags."""
    policy = (ROOT / "control-plane/audit/src/default_policy.yaml").read_text()
    # Kubernetes has no wildcard for groups. That rule is for ServiceAccounts, which make no request here.
    (data / "audit-policy").write_text(policy.replace('group: "*", ', ""))
    key = {"name": "only", "secret": base64.b64encode(secrets.token_bytes(32)).decode()}
    encryption = {
        "apiVersion": "apiserver.config.k8s.io/v1",
        "kind": "EncryptionConfiguration",
        "resources": [{"resources": ["*.*"], "providers": [{"aesgcm": {"keys": [key]}}]}],
    }
    (data / "encryption").write_text(json.dumps(encryption))
    audit = [f"--audit-policy-file={data}/audit-policy", f"--audit-log-path={data}/audit.log"]
    return [*audit, f"--encryption-provider-config={data}/encryption"]


def check_protections(data: Path) -> None:
    if not any(b'"username":"admin"' in file.read_bytes() for file in data.glob("audit*.log")):
        raise Failure("Kubernetes has not audited the benchmark")
    if not any(b"k8s:enc:aesgcm:" in file.read_bytes() for file in data.glob("etcd/member/wal/*.wal")):
        raise Failure("Kubernetes has not encrypted its objects")


@contextmanager
def in_place_of_server(lab: Lab, programs: Path, work: Path) -> Iterator[tuple[Path, list[int]]]:
    """Ends the server of a local cluster, and starts Kubernetes on its machine. Yields the kubeconfig and the PIDs."""
    for process in lab.processes():
        os.kill(process.pid, signal.SIGKILL)

    # On the disk that Copepod's server had.
    with tempfile.TemporaryDirectory(dir=lab.directory) as directory:
        data = Path(directory)
        controllers = ["--controllers=deployment,replicaset,serviceaccount"]
        with control_plane(lab, programs, data, work, protections(data), controllers) as peer:
            yield peer.kubeconfig, peer.pids
            check_protections(data)
