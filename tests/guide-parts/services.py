"""Stands in for an S3 store, an ntfy server, a heartbeat service and a log collector.

Usage: `services.py ADDRESS CERTIFICATE KEY`. It keeps objects in memory and checks no signature. The tests of the backup
crate cover the S3 protocol. The collector accepts syslog over TLS (RFC 5425), and appends it to `~/.collected`.
"""

import ssl
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from socketserver import StreamRequestHandler, ThreadingTCPServer
from urllib.parse import parse_qs, unquote, urlsplit
from xml.sax.saxutils import escape

objects: dict[str, bytes] = {}


def listing(bucket: str, prefix: str) -> bytes:
    contents = [
        f"<Contents><Key>{escape(path.removeprefix(bucket))}</Key><Size>{len(data)}</Size></Contents>"
        for path, data in sorted(objects.items())
        if path.startswith(bucket + prefix)
    ]
    return f"<ListBucketResult><IsTruncated>false</IsTruncated>{''.join(contents)}</ListBucketResult>".encode()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        query = parse_qs(url.query)
        if not self.headers["Host"].startswith("s3."):
            self.answer(200)
        elif "list-type" in query:
            self.answer(200, listing(url.path.rstrip("/") + "/", query.get("prefix", [""])[0]))
        elif self.key() not in objects:
            self.answer(404, b"<Error><Code>NoSuchKey</Code></Error>")
        elif "Range" in self.headers:
            first, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
            self.answer(206, objects[self.key()][first : last + 1])
        else:
            self.answer(200, objects[self.key()])

    def do_PUT(self) -> None:
        body = self.body()
        if "If-None-Match" in self.headers and self.key() in objects:
            self.answer(412, b"<Error><Code>PreconditionFailed</Code></Error>")
        else:
            objects[self.key()] = body
            self.answer(200)

    def do_DELETE(self) -> None:
        objects.pop(self.key(), None)
        self.answer(204)

    def do_POST(self) -> None:
        self.body()
        self.answer(200)

    def key(self) -> str:
        return unquote(urlsplit(self.path).path)

    def body(self) -> bytes:
        return self.rfile.read(int(self.headers.get("Content-Length", 0)))

    def answer(self, status: int, body: bytes = b"") -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


class SyslogHandler(StreamRequestHandler):
    def handle(self) -> None:
        # Each message follows its length and a space.
        length = b""
        while byte := self.rfile.read(1):
            length += byte
            if byte == b" ":
                with (Path.home() / ".collected").open("ab") as collected:
                    collected.write(self.rfile.read(int(length)))
                length = b""


def main() -> None:
    address, certificate, key = sys.argv[1:]
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate, key)

    ThreadingTCPServer.allow_reuse_address = True
    collector = ThreadingTCPServer((address, 6514), SyslogHandler)
    collector.socket = tls.wrap_socket(collector.socket, server_side=True, do_handshake_on_connect=False)
    threading.Thread(target=collector.serve_forever, daemon=True).start()

    server = ThreadingHTTPServer((address, 443), Handler)
    # A machine that loses power during a handshake must not block the other clients.
    server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
    server.serve_forever()


if __name__ == "__main__":
    main()
