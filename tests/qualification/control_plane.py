"""Runs Kubernetes' control plane on the server machine of a local cluster."""

import secrets
import ssl
import subprocess
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from qualification.lab import Lab, wait_for
from qualification.speed.processes import network, running

PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler")
ETCD = "http://127.0.0.1:2379"
PORT = 16443


@dataclass(frozen=True)
class ControlPlane:
    address: str
    # The API server's self-signed certificate.
    certificate: Path
    admin_token: str
    kubeconfig: Path
    pids: list[int]


@contextmanager
def control_plane(
    lab: Lab, programs: Path, data: Path, logs: Path, apiserver_flags: Sequence[str], manager_flags: Sequence[str]
) -> Iterator[ControlPlane]:
    """Starts etcd, the API server, the controller manager and the scheduler, with their files in `data`."""
    address = lab.addresses()["s1"]
    server = f"https://{address}:{PORT}"
    subprocess.run(["openssl", "genrsa", "-out", data / "key", "2048"], check=True, capture_output=True)

    # Copepod's audit policy leaves out the group system:servers, so neither side audits its controllers.
    admin = secrets.token_hex()
    loops = secrets.token_hex()
    users = [f"{admin},admin,1,system:masters", f'{loops},loops,2,"system:masters,system:servers"']
    (data / "tokens").write_text("\n".join(users))

    pids = []
    with ExitStack() as stack:

        def start(program: str, *flags: str) -> None:
            with network(lab.network_of("s1")):
                pids.append(stack.enter_context(running([programs / program, *flags], logs / f"{program}.log")).pid)

        start("etcd", f"--data-dir={data}/etcd", f"--listen-client-urls={ETCD}", f"--advertise-client-urls={ETCD}")
        start(
            "kube-apiserver",
            *(f"--etcd-servers={ETCD}", f"--cert-dir={data}", f"--token-auth-file={data}/tokens"),
            *(f"--bind-address={address}", f"--advertise-address={address}", f"--secure-port={PORT}"),
            *("--endpoint-reconciler-type=none", "--authorization-mode=RBAC", f"--service-account-issuer={server}"),
            *(f"--service-account-key-file={data}/key", f"--service-account-signing-key-file={data}/key"),
            "--service-cluster-ip-range=10.96.0.0/16",
            # Streaming lists need a newer etcd than 3.4.
            "--feature-gates=WatchList=false",
            *apiserver_flags,
        )
        wait_for("kube-apiserver", lambda: answers(f"{server}/readyz", data, admin), 600)

        client = [f"--kubeconfig={write_kubeconfig(data / 'loops.kubeconfig', server, loops)}", "--secure-port=0"]
        client += ["--leader-elect=false", "--kube-api-qps=100000", "--kube-api-burst=100000"]
        start("kube-controller-manager", *client, *manager_flags)
        start("kube-scheduler", *client)
        account = f"{server}/api/v1/namespaces/default/serviceaccounts/default"
        wait_for("kube-controller-manager", lambda: answers(account, data, admin), 600)

        kubeconfig = write_kubeconfig(data / "kubeconfig", server, admin)
        yield ControlPlane(f"{address}:{PORT}", data / "apiserver.crt", admin, kubeconfig, pids)


def write_kubeconfig(file: Path, server: str, token: str) -> Path:
    file.write_text(
        f"apiVersion: v1\nkind: Config\ncurrent-context: peer\nusers: [{{name: peer, user: {{token: '{token}'}}}}]\n"
        f"clusters: [{{name: peer, cluster: {{server: '{server}', certificate-authority: {file.parent}/apiserver.crt}}}}]\n"
        "contexts: [{name: peer, context: {cluster: peer, user: peer}}]\n"
    )
    return file


def answers(url: str, data: Path, token: str) -> bool:
    try:
        request = urllib.request.Request(url, headers={"Authorization": f"Bearer {token}"})
        https = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=data / "apiserver.crt"))
        urllib.request.build_opener(urllib.request.ProxyHandler({}), https).open(request, timeout=5).close()
    except OSError:
        return False
    return True
