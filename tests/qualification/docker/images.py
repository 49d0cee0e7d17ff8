"""Images made from this machine's static busybox, and a registry whose tags a scenario can move."""

import base64
import gzip
import hashlib
import http.server
import io
import json
import os
import shutil
import subprocess
import tarfile
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from pathlib import Path

# Each side has its own registry at this address, in its own network namespace.
ADDRESS = "198.19.0.1"
PORT = 5000
REGISTRY = f"{ADDRESS}:{PORT}"

# This port serves the same images, but requires a login.
PRIVATE_PORT = 5001
PRIVATE_REGISTRY = f"{ADDRESS}:{PRIVATE_PORT}"
USER = "deployer"

MANIFEST_TYPE = "application/vnd.docker.distribution.manifest.v2+json"

SCRIPTS = {
    # Serves $TEXT on port 8000. SIGUSR1 makes it crash, and /tmp/run identifies one run of the container.
    "serve": """
        trap 'rm /tmp/run; eval "$ON_STOP"; exit 0' TERM
        trap 'rm /tmp/run; exit 1' USR1
        mkdir -p /tmp/www
        echo "${TEXT:-hello}" > /tmp/www/index.html
        httpd -p 8000 -h /tmp/www
        cat /proc/sys/kernel/random/uuid > /tmp/run
        sleep 86400 &
        wait
    """,
    # Prints what a service serves. The wget of a static busybox cannot resolve names.
    "ask": """
        address=$(nslookup -type=a "$1" 2>/dev/null | grep -A1 ^Name | awk '/^Address/ {print $2; exit}')
        [ -n "$address" ] && timeout 5 wget -qO- "$address:8000" 2>/dev/null || echo unreachable
    """,
    # Prints whether a command succeeds.
    "can": 'if sh -c "$*" >/dev/null 2>&1; then echo yes; else echo no; fi',
}


class Registry:
    def __init__(self) -> None:
        self.blobs: dict[str, bytes] = {}
        self.tags: dict[str, str] = {}
        # The password of `USER` at `PRIVATE_REGISTRY`.
        self.password = "first-password"

    def accepts(self, authorization: str | None) -> bool:
        login = base64.b64encode(f"{USER}:{self.password}".encode()).decode()
        return authorization == f"Basic {login}"

    def push(self, name: str, settings: Mapping[str, object], *archives: bytes) -> None:
        """Points `NAME:latest` to busybox with these fields in its image configuration, and a layer per archive."""
        layers = [busybox_layer(), *((gzip.compress(archive, mtime=0), digest_of(archive)) for archive in archives)]
        config = {
            "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine],
            "os": "linux",
            "config": {"Cmd": ["serve"], **settings},
            "rootfs": {"type": "layers", "diff_ids": [diff_id for _, diff_id in layers]},
        }
        manifest = {
            "schemaVersion": 2,
            "mediaType": MANIFEST_TYPE,
            "config": self.store(json.dumps(config).encode(), "application/vnd.docker.container.image.v1+json"),
            "layers": [self.store(layer, "application/vnd.docker.image.rootfs.diff.tar.gzip") for layer, _ in layers],
        }

        descriptor = self.store(json.dumps(manifest).encode(), MANIFEST_TYPE)
        self.tags[f"/v2/{name}/manifests/latest"] = str(descriptor["digest"])

    def store(self, blob: bytes, media_type: str) -> dict[str, object]:
        digest = digest_of(blob)
        self.blobs[digest] = blob
        return {"mediaType": media_type, "size": len(blob), "digest": digest}


@contextmanager
def registry() -> Iterator[Registry]:
    """Serves the image `box` at both registries. The calling thread must be in a disposable network namespace."""
    images = Registry()
    images.push("box", {})

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            path = self.path.partition("?")[0]
            digest = images.tags.get(path, path.rpartition("/")[2])
            blob = images.blobs.get(digest, b"")

            self.send_response(200 if blob or path == "/v2/" else 404)
            self.send_header("Content-Length", str(len(blob)))
            if blob and "/manifests/" in path:
                self.send_header("Content-Type", MANIFEST_TYPE)
                self.send_header("Docker-Content-Digest", digest)
            self.end_headers()

            if self.command == "GET":
                self.wfile.write(blob)

        do_HEAD = do_GET

        def log_message(self, format: str, *arguments: object) -> None:
            pass

    class PrivateHandler(Handler):
        def do_GET(self) -> None:
            if images.accepts(self.headers["Authorization"]):
                super().do_GET()
                return

            self.send_response(401)
            self.send_header("WWW-Authenticate", 'Basic realm="private"')
            self.send_header("Content-Length", "0")
            self.end_headers()

        do_HEAD = do_GET

    subprocess.run(["ip", "address", "add", f"{ADDRESS}/32", "dev", "lo"], check=True)
    with serving(PORT, Handler), serving(PRIVATE_PORT, PrivateHandler):
        yield images


@contextmanager
def serving(port: int, handler: type[http.server.BaseHTTPRequestHandler]) -> Iterator[None]:
    with http.server.ThreadingHTTPServer((ADDRESS, port), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()


def digest_of(blob: bytes) -> str:
    return f"sha256:{hashlib.sha256(blob).hexdigest()}"


@cache
def busybox_layer() -> tuple[bytes, str]:
    """Returns the compressed layer of all images, and the digest of its archive."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        add_entry(archive, "bin/", 0o755)
        add_entry(archive, "bin/busybox", 0o755, Path(shutil.which("busybox") or "busybox").read_bytes())
        for name, script in SCRIPTS.items():
            add_entry(archive, f"bin/{name}", 0o755, f"#!/bin/sh\n{script}\n".encode())

        for applet in sorted(set(subprocess.check_output(["busybox", "--list"], text=True).split()) - {"busybox"}):
            link = tarfile.TarInfo(f"bin/{applet}")
            link.type = tarfile.SYMTYPE
            link.linkname = "busybox"
            archive.addfile(link)

        add_entry(archive, "tmp/", 0o1777)
        add_entry(archive, "etc/", 0o755)
        add_entry(archive, "etc/passwd", 0o644, b"root:x:0:0::/root:/bin/sh\napp:x:70:70::/store:/bin/sh\n")
        add_entry(archive, "etc/group", 0o644, b"root:x:0:\napp:x:70:\nmedia:x:80:app\n")
        add_entry(archive, "store/", 0o750, owner=70)
        add_entry(archive, "store/default", 0o640, b"from the image\n", owner=70)

    return gzip.compress(buffer.getvalue(), compresslevel=1, mtime=0), digest_of(buffer.getvalue())


def add_entry(archive: tarfile.TarFile, name: str, mode: int, content: bytes = b"", owner: int = 0) -> None:
    entry = tarfile.TarInfo(name)
    entry.type = tarfile.DIRTYPE if name.endswith("/") else tarfile.REGTYPE
    entry.mode = mode
    entry.size = len(content)
    entry.uid = entry.gid = owner
    archive.addfile(entry, io.BytesIO(content))
