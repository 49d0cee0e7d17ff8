"""Builds the shop's images as archives, in the format of `docker save`. Each has its version in `/version`."""

import hashlib
import io
import json
import platform
import re
import shutil
import subprocess
import tarfile
from collections.abc import Mapping
from functools import cache
from pathlib import Path

from qualification.lab import Failure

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
    layers += [scripts_layer(), archive_of({"version": version.encode()})]
    digests = [hashlib.sha256(layer).hexdigest() for layer in layers]
    files = {f"{digest}.tar": layer for digest, layer in zip(digests, layers, strict=True)}

    config = {
        "architecture": ARCHITECTURES[platform.machine()],
        "os": "linux",
        "config": {"Env": ["PATH=/bin"]},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}" for digest in digests]},
    }
    index = [{"Config": "config.json", "RepoTags": [reference], "Layers": list(files)}]
    files |= {"config.json": json.dumps(config).encode(), "manifest.json": json.dumps(index).encode()}
    file.write_bytes(archive_of(files))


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
