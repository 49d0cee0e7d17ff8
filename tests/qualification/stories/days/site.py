"""The machines of an ordinary day, and the S3 store beside them.

A machine is the server and the node of a local cluster that have the same number. They run with default settings, apart
from the registry's address, and share one small disk for the cluster's state, the images, the logs and the volumes.
"""

import json
import secrets
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from qualification.lab import Failure, wait_for
from qualification.stories.machines import Machine, Machines
from qualification.stories.shell import Shell

DISK_SIZE = "2G"
BUCKET = "backups"
S3_PORT = 8333


class Site(Machines):
    @property
    def registry_settings(self) -> Path:
        return self.disks / "registries"

    def up(self, servers: int, program: Path) -> None:
        for number in range(1, servers + 1):
            self.all += [self.with_new_disk(f"{role}{number}", "", program) for role in "sn"]

        config = self.disks / "config.yaml"
        config.write_text(json.dumps({"agent": {"registryConfigPath": [str(self.registry_settings)]}}))
        size = ("--servers", str(servers), "--nodes", str(servers))
        self.shell.must(program, "up", *size, "--separate-images", "--config", config)

        addresses = self.lab.addresses()
        self.host_address = self.lab.host_address
        for member in self.all:
            member.address = addresses[member.name]

    def format(self, machine: Machine) -> None:
        """Gives a server or node a directory on the disk of its machine."""
        mount = self.disks / f"m{machine.name[1:]}"
        machine.disk = mount.with_suffix(".disk")
        if not mount.exists():
            mount.mkdir()
            self.shell.must("mkfs.ext4", "-q", "-J", "size=16", "-E", "lazy_itable_init", machine.disk, DISK_SIZE)
            self.shell.must("mount", "--make-private", "-o", "loop,discard", machine.disk, mount)

        (mount / machine.name).mkdir()
        self.shell.must("mount", "--bind", mount / machine.name, machine.directory)

    def server_of(self, node: Machine) -> Machine:
        return next(server for server in self.servers() if server.disk == node.disk)

    def switch_off(self, member: Machine) -> None:
        member.is_on = member.is_member = False
        self.shell.must(self.lab.copepod, "lab", "stop", member.name)

    def down(self) -> None:
        try:
            self.shell.must(self.lab.copepod, "down", "--yes")
        finally:
            for mount in filter(Path.is_mount, self.disks.iterdir()):
                self.shell.must("umount", "--lazy", mount)


def find_seaweedfs() -> str:
    program = shutil.which("weed")
    if not program:
        raise Failure("ordinary days need SeaweedFS for S3; install conda-forge's seaweedfs, and add `weed` to PATH")
    return program


@contextmanager
def s3_store(shell: Shell, address: str, directory: Path, log: Path) -> Iterator[dict[str, str]]:
    """Runs SeaweedFS with one bucket, and yields the variables for its clients."""
    secret = secrets.token_hex(16)
    identity = {"name": "shop", "credentials": [{"accessKey": "shop", "secretKey": secret}], "actions": ["Admin"]}
    directory.mkdir()
    (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))

    command = [find_seaweedfs(), "-logtostderr", "server", "-dir=.", f"-ip={address}", f"-ip.bind={address}"]
    command += ["-master.telemetry=false", "-master.peers=none", "-master.volumeSizeLimitMB=256", "-volume.max=32"]
    command += ["-s3", "-s3.config=s3.json", f"-s3.port={S3_PORT}", "-s3.port.iceberg=0"]
    # SeaweedFS names its sockets in /tmp after its ports, so the stores of two stories need separate directories.
    private = ["unshare", "--mount", "sh", "-c", 'exec 3<"$0" && mount -t tmpfs tmp /tmp && exec /dev/fd/3 "$@"']

    endpoint = f"http://{address}:{S3_PORT}"
    put = ["curl", "-fsS", "-X", "PUT", "--aws-sigv4", "aws:amz:us-east-1:s3", "--user", f"shop:{secret}"]
    with (
        log.open("w") as output,
        subprocess.Popen(
            private + command, cwd=directory, env=shell.environment, stdout=output, stderr=output
        ) as store,
    ):
        try:
            wait_for("the S3 store", lambda: shell.ask([*put, f"{endpoint}/{BUCKET}"]).ok)
            yield {"AWS_ENDPOINT_URL": endpoint, "AWS_ACCESS_KEY_ID": "shop", "AWS_SECRET_ACCESS_KEY": secret}
        finally:
            store.kill()
