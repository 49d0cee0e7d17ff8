"""Builds the layers of images, and archives in the format of `docker save`. An image has its version in `/version`."""

import hashlib
import io
import json
import os
import platform
import re
import shutil
import subprocess
import tarfile
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path

from qualification.lab import Failure
from qualification.stories.days.shop import Document

SCRIPTS = {
    # On SIGTERM it stops listening at once, and completes the requests that it has accepted.
    "serve": """
        trap 'kill $!; while pidof httpd; do sleep 0.1; done; exit 0' TERM
        httpd -f -p 8080 -h /site &
        wait
    """,
    "page": """
        mkdir -p /site && echo "$(cat /version)/$GREETING $(hostname)" > /site/index.html
        exec serve
    """,
    "job": """
        trap 'exit 1' TERM
        exec wget -qO- "$1/$2/$(cat /version)/$(hostname)"
    """,
    "beat": """
        trap 'exit 0' TERM
        url=$1/beat/$(cat /version)/$(cat /proc/sys/kernel/random/uuid)
        while true; do wget -qO- "$url"; sleep 1; done
    """,
    "long-job": """
        trap 'exit 1' INT TERM
        wget -qO- "$1/export/$2/$(hostname)"
        sleep "$3" &
        wait
        exec wget -qO- "$1/exported/$2/$(hostname)"
    """,
    # `database` is the script with which bad days start PostgreSQL.
    "ledger": """
        echo "$(cat /version)/$LOG_LEVEL" > /tmp/version
        exec database
    """,
}

# The database takes SQL in the body of a request. Like most applications, it does not notice that its volume is new.
QUERY_SCRIPT = rb"""#!/bin/sh
table="create table if not exists rows (n integer primary key, content blob, checksum blob)"
if result=$(sqlite3 -init /dev/null -bail /data/shop.db ".timeout 12000" "$table" "$(cat)" 2>&1); then
    printf 'HTTP/1.0 200 OK\r\n\r\n%s %s end' "$(cat /version)" "$result"
else
    printf 'HTTP/1.0 500 Failed\r\n\r\n%s' "$result"
fi
"""

APPLETS = ("cat", "hostname", "httpd", "mkdir", "mv", "pidof", "sh", "sleep", "wget")
ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}


def write_archive(file: Path, reference: str, version: str, has_database: bool) -> None:
    """Writes an image with BusyBox and the scripts, and optionally with SQLite."""
    layers = [database_layer()] if has_database else []
    layers += own_layers(version)
    digests = [hashlib.sha256(layer).hexdigest() for layer in layers]
    files = {f"{digest}.tar": layer for digest, layer in zip(digests, layers, strict=True)}

    config = configuration([f"sha256:{digest}" for digest in digests])
    index = [{"Config": "config.json", "RepoTags": [reference], "Layers": list(files)}]
    files |= {"config.json": json.dumps(config).encode(), "manifest.json": json.dumps(index).encode()}
    file.write_bytes(archive_of(files))


def configuration(layer_digests: Sequence[str]) -> Document:
    return {
        "architecture": ARCHITECTURES[platform.machine()],
        "os": "linux",
        "config": {"Env": ["PATH=/bin"]},
        "rootfs": {"type": "layers", "diff_ids": layer_digests},
    }


def own_layers(version: str) -> list[bytes]:
    """Returns the layers that every image has. Only the last one differs between versions."""
    return [scripts_layer(), archive_of({"version": version.encode()})]


@cache
def directory_layer(root: Path) -> bytes:
    return subprocess.check_output(
        ["tar", "--create", "--numeric-owner", "--directory", root, *sorted(os.listdir(root))]
    )


@cache
def database_layer() -> bytes:
    program = shutil.which("sqlite3")
    if not program:
        raise Failure("SQLite is not installed; tests/README.md says how to provide it")

    libraries = re.findall(r"(/\S+) \(", subprocess.check_output(["ldd", program], text=True))
    files = {library.lstrip("/"): Path(library).read_bytes() for library in libraries}
    files |= {"bin/sqlite3": Path(program).read_bytes(), "site/cgi-bin/sql": QUERY_SCRIPT, "site/index.html": b"ready"}
    return archive_of(files)


@cache
def scripts_layer() -> bytes:
    files: dict[str, bytes | str] = {"bin/busybox": Path("/bin/busybox").read_bytes()}
    files |= {f"bin/{applet}": "busybox" for applet in APPLETS}
    files |= {f"bin/{name}": f"#!/bin/sh{script}\n".encode() for name, script in SCRIPTS.items()}
    return archive_of(files)


def archive_of(files: Mapping[str, bytes | str]) -> bytes:
    """Returns a tar archive. A string is the target of a symbolic link."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.mode = 0o755
            if isinstance(content, str):
                entry.type = tarfile.SYMTYPE
                entry.linkname = content
                archive.addfile(entry)
            else:
                entry.size = len(content)
                archive.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()
