"""A TCP proxy between two network namespaces, which counts bytes and can imitate a slow, distant link."""

import queue
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from qualification.speed.processes import network

READ_BYTES = 256 << 10
# Small enough that the connections of a slow link take turns often.
SLOW_READ_BYTES = 16 << 10


@dataclass(frozen=True)
class Slowness:
    bits_per_second: float
    round_trip_seconds: float


SLOW_LINK = Slowness(bits_per_second=20e6, round_trip_seconds=0.1)


@dataclass
class Direction:
    """One direction of the link, which all connections share."""

    slowness: Slowness | None
    n_bytes: int = 0
    free_at: float = 0
    lock: threading.Lock = field(default_factory=threading.Lock)

    def transmit(self, n_bytes: int) -> float:
        """Waits until the link is free for these bytes, and returns when they arrive."""
        with self.lock:
            self.n_bytes += n_bytes
            if not self.slowness:
                return 0
            begins = max(self.free_at, time.monotonic())
            self.free_at = begins + n_bytes * 8 / self.slowness.bits_per_second
            arrives = self.free_at + self.slowness.round_trip_seconds / 2

        sleep_until(begins)
        return arrives

    def copy(self, source: socket.socket, sink: socket.socket) -> None:
        in_flight: queue.Queue[tuple[float, bytes]] = queue.Queue()
        delivery = threading.Thread(target=deliver, args=(in_flight, sink), daemon=True)
        delivery.start()

        with suppress(OSError):
            while data := source.recv(SLOW_READ_BYTES if self.slowness else READ_BYTES):
                in_flight.put((self.transmit(len(data)), data))
        in_flight.put((0, b""))
        delivery.join()


@dataclass(frozen=True)
class Link:
    # Where clients connect to.
    address: str
    upward: Direction
    downward: Direction

    @property
    def n_bytes(self) -> int:
        return self.upward.n_bytes + self.downward.n_bytes


@contextmanager
def link(near: Path, far: Path, server: str, slowness: Slowness | None = None) -> Iterator[Link]:
    """Listens on the loopback address of `near`, and connects to the server in `far`."""
    upward, downward = Direction(slowness), Direction(slowness)
    host, _, port = server.rpartition(":")

    def relay(client: socket.socket) -> None:
        # This stands in for the TCP handshake.
        time.sleep(slowness.round_trip_seconds if slowness else 0)
        with client, suppress(OSError), network(far), socket.create_connection((host, int(port))) as remote:
            for end in (client, remote):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            responses = threading.Thread(target=downward.copy, args=(remote, client), daemon=True)
            responses.start()
            upward.copy(client, remote)
            responses.join()

    def accept() -> None:
        with suppress(OSError):
            while True:
                threading.Thread(target=relay, args=(listener.accept()[0],), daemon=True).start()

    with network(near):
        listener = socket.create_server(("127.0.0.1", 0))
    with listener:
        threading.Thread(target=accept, daemon=True).start()
        try:
            yield Link(f"127.0.0.1:{listener.getsockname()[1]}", upward, downward)
        finally:
            listener.shutdown(socket.SHUT_RDWR)


def deliver(in_flight: "queue.Queue[tuple[float, bytes]]", sink: socket.socket) -> None:
    with suppress(OSError):
        while (packet := in_flight.get())[1]:
            sleep_until(packet[0])
            sink.sendall(packet[1])
        sink.shutdown(socket.SHUT_WR)


def sleep_until(moment: float) -> None:
    if (seconds := moment - time.monotonic()) > 0:
        time.sleep(seconds)
