"""Small clients of PostgreSQL, HTTP and the Kubernetes API. They share no code with Copepod."""

import http.client
import json
import socket
import ssl
import struct
from collections.abc import Iterator
from contextlib import contextmanager

# What a client gets when a server is away, hangs or stops halfway.
UNANSWERED = (OSError, http.client.HTTPException)

# client-go gives up a connection that does not answer its pings after this time.
WATCH_SILENCE_SECONDS = 45

# Stories rotate the CA and set clocks wrong. Other tests check the certificates.
TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
TLS.check_hostname = False
TLS.verify_mode = ssl.CERT_NONE


class Database:
    """A session of PostgreSQL's protocol 3.0 with simple queries. An error of the server is a `ConnectionError`."""

    def __init__(self, connection: socket.socket) -> None:
        self.connection = connection
        self.answers = connection.makefile("rb")
        startup = struct.pack("!HH", 3, 0) + b"user\0postgres\0\0"
        connection.sendall(struct.pack("!I", len(startup) + 4) + startup)
        self.first_columns()

    def query(self, sql: str) -> list[str]:
        self.connection.sendall(b"Q" + struct.pack("!I", len(sql) + 5) + sql.encode() + b"\0")
        return self.first_columns()

    def first_columns(self) -> list[str]:
        values: list[str] = []
        while len(head := self.answers.read(5)) == 5:
            kind, length = struct.unpack("!cI", head)
            body = self.answers.read(length - 4)
            if kind == b"Z":
                return values
            if kind == b"E":
                raise ConnectionError(body.decode(errors="replace"))
            if kind == b"D":
                values.append(body[6:].decode())
        raise ConnectionError("the database has closed the connection")


def page(address: str, port: int, host: str | None = None, path: str = "/") -> str | None:
    """The body of a 200, over HTTPS if there is a host name."""
    connection = http.client.HTTPConnection(address, port, timeout=3)
    try:
        connection.connect()
        if host:
            connection.sock = TLS.wrap_socket(connection.sock, server_hostname=host)
        connection.request("GET", path, headers={"Host": host or address})
        response = connection.getresponse()
        return response.read().decode().strip() if response.status == 200 else None
    except UNANSWERED:
        return None
    finally:
        connection.close()


@contextmanager
def api(address: str, token: str, path: str, body: object = None) -> Iterator[http.client.HTTPResponse]:
    """A GET, or with a body a POST."""
    connection = http.client.HTTPSConnection(address, 6443, timeout=3, context=TLS)
    headers = {"Content-Type": "application/json"} | ({"Authorization": f"Bearer {token}"} if token else {})
    try:
        connection.request("GET" if body is None else "POST", path, None if body is None else json.dumps(body), headers)
        connection.sock.settimeout(WATCH_SILENCE_SECONDS if "watch=" in path else 3)
        yield connection.getresponse()
    finally:
        connection.close()


def api_status(address: str, token: str, path: str, body: object = None) -> int | None:
    try:
        with api(address, token, path, body) as response:
            return response.status
    except UNANSWERED:
        return None
