"""Sends requests to the applications and receives alerts and the reports of jobs. No request is retried."""

import hashlib
import http.client
import http.server
import itertools
import json
import secrets
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing

from qualification.stories import clients
from qualification.stories.application import DATABASE_PORT, HOST
from qualification.stories.days.ledger import LEDGER
from qualification.stories.days.rules import SERVICES, Alarm, Answer, FailedRequest, Record, scheduled_minute
from qualification.stories.days.shop import PAGE_PORT, PRODUCTION, PUBLISHED_PORTS
from qualification.stories.machines import Machine

# A backup may pause a pod for ten seconds, and a slow response is not a failure.
REQUEST_SECONDS = 15

ROW_BYTES = 16 * 1024


class Customers:
    def __init__(self, address: str, nodes: list[Machine]) -> None:
        self.record = Record()
        # The nodes whose addresses are in DNS.
        self.nodes = nodes
        self.numbers = itertools.count(1)
        self.stopped = threading.Event()
        self.threads = ThreadPoolExecutor()
        self.loops: list[Future[None]] = []

        self.inbox = http.server.ThreadingHTTPServer((address, 0), inbox_of(self.record))
        self.url = f"http://{address}:{self.inbox.server_port}"
        threading.Thread(target=self.inbox.serve_forever, daemon=True).start()

    def begin(self) -> None:
        self.loops.append(self.threads.submit(self.repeat, "web", visit, 0.4))
        self.loops.append(self.threads.submit(self.repeat, "web", visit_published_port, 0.2))
        self.loops.append(self.threads.submit(self.repeat, "db", self.write_row, 0.4))
        self.loops.append(self.threads.submit(self.repeat, LEDGER, self.write_entry, 0.2))

    def close(self) -> None:
        self.stopped.set()
        self.threads.shutdown()
        self.inbox.shutdown()
        self.inbox.server_close()
        for loop in self.loops:
            loop.result()

    def repeat(self, service: str, request: Callable[[Machine], tuple[str, str]], pause: float) -> None:
        for turn in itertools.count():
            if self.stopped.wait(pause):
                return

            began = time.time()
            nodes = self.nodes
            node = nodes[turn % len(nodes)]
            try:
                version, process = request(node)
                self.record.answers.append(Answer(service, began, time.time(), version, process, node.name))
            except clients.UNANSWERED as error:
                self.record.failures.append(FailedRequest(service, began, time.time(), f"{node.name}: {error!r}"))

    def write_row(self, node: Machine) -> tuple[str, str]:
        number = next(self.numbers)
        content = secrets.token_bytes(ROW_BYTES)
        values = f"{number}, x'{content.hex()}', x'{hashlib.sha3_256(content).hexdigest()}'"
        version, _ = query(node, PRODUCTION, f"insert into rows values ({values})")
        self.record.rows.append(number)
        return version, "db"

    def write_entry(self, node: Machine) -> tuple[str, str]:
        """Returns the version of the ledger, and the time at which its server started."""
        number = next(self.numbers)
        server = "pg_read_file('/tmp/version') || pg_postmaster_start_time()"
        version, started = ask_ledger(node, f"insert into rows values ({number}) returning {server}")[0].split("\n")
        self.record.ledger_rows.append(number)
        return version, started

    def answers_since(self, service: str, since: float) -> list[Answer]:
        return [answer for answer in self.record.answers if answer.service == service and answer.began > since]

    def are_served_since(self, since: float) -> bool:
        """Returns whether each service has responded at each address."""
        names = {node.name for node in self.nodes}
        return all(names <= {answer.node for answer in self.answers_since(service, since)} for service in SERVICES)


def visit(node: Machine) -> tuple[str, str]:
    """Returns the version of the page, and the pod that served it."""
    with closing(http.client.HTTPConnection(node.address, 443, timeout=REQUEST_SECONDS)) as connection:
        connection.connect()
        connection.sock = clients.TLS.wrap_socket(connection.sock, server_hostname=HOST)
        connection.request("GET", "/", headers={"Host": HOST})
        version, _, pod = body_of(connection.getresponse()).partition(" ")
    return version, pod


def visit_published_port(node: Machine) -> tuple[str, str]:
    """Requests the page without the gateway, which hides a short downtime by holding requests until a pod is ready."""
    with closing(http.client.HTTPConnection(node.address, PAGE_PORT, timeout=REQUEST_SECONDS)) as connection:
        connection.request("GET", "/")
        version, _, pod = body_of(connection.getresponse()).partition(" ")
    return version, pod


def query(node: Machine, namespace: str, sql: str) -> tuple[str, list[str]]:
    """Returns the version of the database, and the selected values."""
    port = PUBLISHED_PORTS[namespace]
    with closing(http.client.HTTPConnection(node.address, port, timeout=REQUEST_SECONDS)) as connection:
        connection.request("POST", "/cgi-bin/sql", sql)
        words = body_of(connection.getresponse()).split()

    if words[-1:] != ["end"]:
        raise ConnectionError("the response is incomplete")
    return words[0], words[1:-1]


def body_of(response: http.client.HTTPResponse) -> str:
    body = response.read().decode().strip()
    if response.status != 200:
        raise ConnectionError(f"status {response.status}: {body[:200]}")
    return body


def intact_rows(node: Machine, namespace: str) -> set[int]:
    _, numbers = query(node, namespace, "select n from rows where sha3(content) = checksum")
    return set(map(int, numbers))


def ask_ledger(node: Machine, sql: str) -> list[str]:
    with socket.create_connection((node.address, DATABASE_PORT), timeout=REQUEST_SECONDS) as connection:
        database = clients.Database(connection)
        # Like the shop's database, the ledger does not notice that its volume is new.
        database.query("create table if not exists rows (n bigint primary key)")
        return database.query(sql)


def ledger_rows(node: Machine) -> set[int]:
    return set(map(int, ask_ledger(node, "select n from rows")))


def is_serving(node: Machine, namespace: str = PRODUCTION) -> bool:
    """Tries an address before customers get it."""
    try:
        query(node, namespace, "select count(*) from rows")
        visit(node)
        visit_published_port(node)
        ask_ledger(node, "select 1")
    except clients.UNANSWERED:
        return False
    return True


def inbox_of(record: Record) -> type[http.server.BaseHTTPRequestHandler]:
    class Inbox(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            _, job, version, process = self.path.split("/")
            now = time.time()
            # A run of the cron job keeps the version that was released when the run was due.
            began = scheduled_minute(process) * 60 if job == "report" else now
            record.answers.append(Answer(job, began, now, version, process))
            self.accept()

        def do_POST(self) -> None:
            for alert in json.loads(self.rfile.read(int(self.headers["Content-Length"])))["alerts"]:
                if alert["status"] == "firing":
                    description = f"{alert['labels']} {alert['annotations']}"
                    record.alarms.append(Alarm(time.time(), "an alert", alert["labels"]["alertname"], description))
            self.accept()

        def accept(self) -> None:
            self.send_response(200)
            self.send_header("Content-Length", "0")
            self.end_headers()

        def log_message(self, format: str, *args: object) -> None:
            pass

    return Inbox
