"""A read-only image registry, in which each image has only the tag `latest`. It can be slow."""

import hashlib
import http.server
import json
import math
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from qualification.stories.days import images
from qualification.stories.days.ledger import REGISTRY
from qualification.stories.days.rules import Download
from qualification.stories.days.shop import Document

OCI = "application/vnd.oci.image"
MANIFEST_TYPE = f"{OCI}.manifest.v1+json"

# This is several times as long as the ledger takes to restart.
SLOW_DOWNLOAD_SECONDS = 20


class Registry:
    def __init__(self, address: str, settings: Path) -> None:
        """`settings` is the directory in which the agents look for the addresses of registries."""
        self.blobs: dict[str, bytes] = {}
        # The digest of each image's manifest.
        self.latest: dict[str, str] = {}
        self.slow_blobs: dict[str, Download] = {}

        self.server = http.server.ThreadingHTTPServer((address, 0), handler_of(self))
        threading.Thread(target=self.server.serve_forever, daemon=True).start()

        (settings / REGISTRY).mkdir(parents=True)
        (settings / REGISTRY / "hosts.toml").write_text(f'server = "http://{address}:{self.server.server_port}"\n')

    def close(self) -> None:
        self.server.shutdown()
        self.server.server_close()

    def publish(self, name: str, layers: Sequence[bytes], download: Download | None = None) -> None:
        """Moves an image's tag. With a `download`, the last layer is slow, and the time of its arrival is recorded."""
        described = [self.store(layer, f"{OCI}.layer.v1.tar") for layer in layers]
        digests = [layer["digest"] for layer in described]
        if download:
            self.slow_blobs[digests[-1]] = download

        config = images.configuration(digests)
        # As in the official image of PostgreSQL, for which SIGTERM means to wait for all clients.
        config["config"]["StopSignal"] = "SIGINT"
        manifest = {
            "schemaVersion": 2,
            "mediaType": MANIFEST_TYPE,
            "config": self.store(json.dumps(config).encode(), f"{OCI}.config.v1+json"),
            "layers": described,
        }
        self.latest[name] = self.store(json.dumps(manifest).encode(), MANIFEST_TYPE)["digest"]

    def store(self, content: bytes, media_type: str) -> Document:
        digest = f"sha256:{hashlib.sha256(content).hexdigest()}"
        self.blobs[digest] = content
        return {"mediaType": media_type, "digest": digest, "size": len(content)}


def handler_of(registry: Registry) -> type[http.server.BaseHTTPRequestHandler]:
    class Handler(http.server.BaseHTTPRequestHandler):
        def do_HEAD(self) -> None:
            self.send_headers()

        def do_GET(self) -> None:
            # An agent may cancel a download.
            with suppress(ConnectionError):
                if digest := self.send_headers():
                    self.send_blob(digest)

        def send_headers(self) -> str | None:
            """Returns the digest of the requested content, or None if there is no such content."""
            # The path is /v2/NAME/manifests/REFERENCE or /v2/NAME/blobs/DIGEST.
            *_, name, kind, reference = self.path.partition("?")[0].split("/")
            digest = registry.latest.get(name, "") if reference == "latest" else reference
            if digest not in registry.blobs:
                self.send_error(404)
                return None

            self.send_response(200)
            self.send_header("Content-Type", MANIFEST_TYPE if kind == "manifests" else "application/octet-stream")
            self.send_header("Content-Length", str(len(registry.blobs[digest])))
            self.send_header("Docker-Content-Digest", digest)
            self.end_headers()
            return digest

        def send_blob(self, digest: str) -> None:
            """All downloads of a slow blob end together, so no node can get it earlier from another node."""
            content = memoryview(registry.blobs[digest])
            if download := registry.slow_blobs.get(digest):
                if download.ended == math.inf:
                    download.ended = time.time() + SLOW_DOWNLOAD_SECONDS

                while time.time() < download.ended:
                    self.wfile.write(content[:1])
                    content = content[1:]
                    time.sleep(0.5)
            self.wfile.write(content)

        def log_message(self, format: str, *args: object) -> None:
            pass

    return Handler
