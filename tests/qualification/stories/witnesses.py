"""The users of the cluster during a story. They only record what they see."""

import http.server
import itertools
import json
import math
import re
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from qualification.stories import clients
from qualification.stories.application import BLOG_PORTS, DATABASE_PORT, HOST, LOG_FILE, SUBSCRIPTION_PATH
from qualification.stories.machines import HOST_DISK_ALERT, Machine, Machines

MAPS = "/api/v1/namespaces/robot/configmaps"


@dataclass(frozen=True)
class Write:
    """An acknowledged row or object."""

    number: int
    machine: str
    began: float
    ended: float
    # Which run of PostgreSQL or of the blog acknowledged it.
    run: str = ""
    # Whether the database had begun anew, on an empty volume.
    is_in_new_database: bool = False


@dataclass(frozen=True)
class Reading:
    """The rows that a run of PostgreSQL had when a client connected."""

    run: str
    began: float
    stored: frozenset[int]
    # The rows that the file on the second volume listed, or None if the pod has no second volume.
    logged: frozenset[int] | None = None


@dataclass
class BlogProcess:
    name: str
    node: str
    data: str
    first_seen: float
    last_seen: float


@dataclass
class Revoked:
    user: str
    token: str
    at: float
    refused_by: set[str] = field(default_factory=set)


@dataclass(frozen=True)
class Notice:
    """The start or the end of an alert, as the receiver got it."""

    at: float
    name: str
    # For example, "node/n1" or "ingress/web in shop".
    subject: str
    is_firing: bool = True


@dataclass
class Fault:
    """Something that the test has broken, or has seen fail, and that needs an alert if it lasts."""

    description: str
    # The name and the subject of each alert that would be right.
    alerts: set[tuple[str, str]]
    began: float = field(default_factory=time.time)
    ended: float = math.inf
    machines: list[str] = field(default_factory=list)
    # Whether the test keeps the fault until its alert arrives or is overdue.
    is_awaited: bool = False

    @staticmethod
    def of(machine: Machine, description: str, alert: str) -> "Fault":
        kind = "server" if machine.is_server else "node"
        return Fault(description, {(alert, f"{kind}/{machine.name}")}, machines=[machine.name])

    @staticmethod
    def down(machine: Machine) -> "Fault":
        return Fault.of(machine, "a machine that is down", "ServerDown" if machine.is_server else "KubeNodeNotReady")

    @staticmethod
    def full_disk(machine: Machine) -> "Fault":
        return Fault.of(machine, "a full disk", "ServerDiskFull" if machine.is_server else HOST_DISK_ALERT)


@dataclass
class Work:
    """The time during which a step had claimed a machine or a task."""

    name: str
    is_on_server: bool
    began: float
    ended: float = math.inf


@dataclass
class Record:
    rows: list[Write] = field(default_factory=list)
    readings: list[Reading] = field(default_factory=list)
    # What the second team has written to its volume.
    posts: list[Write] = field(default_factory=list)
    objects: list[Write] = field(default_factory=list)
    # When which version of the page was served.
    visits: list[tuple[float, str]] = field(default_factory=list)
    cron_runs: list[float] = field(default_factory=list)
    alerts: list[Notice] = field(default_factory=list)
    faults: list[Fault] = field(default_factory=list)
    work: list[Work] = field(default_factory=list)
    blog: dict[str, BlogProcess] = field(default_factory=dict)
    # The newest object that the controller has seen.
    watched: int = -1
    # Servers that kept a watch open and missed changes, each with the time at which it fell behind.
    stale_watches: list[tuple[str, float]] = field(default_factory=list)
    revoked: list[Revoked] = field(default_factory=list)
    # Who was let in again by which server, and when.
    readmitted: list[tuple[Revoked, str, float]] = field(default_factory=list)

    @contextmanager
    def during(self, fault: Fault) -> Iterator[None]:
        self.faults.append(fault)
        try:
            yield
        finally:
            fault.ended = time.time()


class Witnesses:
    def __init__(self, machines: Machines, has_two_volumes: bool) -> None:
        self.machines = machines
        self.has_two_volumes = has_two_volumes
        self.record = Record()
        self.stopped = threading.Event()
        self.numbers = itertools.count(1)
        self.threads: list[threading.Thread] = []
        self.crashes: list[Exception] = []
        self.token = ""
        self.inbox = http.server.ThreadingHTTPServer((machines.host_address, 0), inbox_of(self.record))
        self.url = f"http://{machines.host_address}:{self.inbox.server_port}"
        threading.Thread(target=self.inbox.serve_forever, daemon=True).start()

    def begin(self, token: str) -> None:
        self.token = token
        for turn in (self.visit, self.write_object, self.try_revoked):
            self.repeat(turn, 1)
        # A silent watch ends with its server, and opens no further connection.
        self.repeat(self.watch, 1, is_awaited=False)
        self.repeat(self.machines.restart_what_has_exited, 0.5)
        for machine in self.machines.nodes():
            self.attend(machine)

    def attend(self, node: Machine) -> None:
        self.repeat(lambda: self.write_rows(node), 0.5)
        self.repeat(lambda: self.read_blog(node), 1)
        self.repeat(lambda: self.write_post(node), 1)

    def repeat(self, turn: Callable[[], None], pause: float, is_awaited: bool = True) -> None:
        def loop() -> None:
            while not self.stopped.wait(pause):
                try:
                    turn()
                except clients.UNANSWERED:
                    continue
                except Exception as error:
                    self.crashes.append(error)
                    raise

        thread = threading.Thread(target=loop, daemon=True)
        thread.start()
        if is_awaited:
            self.threads.append(thread)

    def end(self) -> None:
        """Waits for the clients, because requests to a cluster that has been removed would leave this machine."""
        self.stopped.set()
        for thread in self.threads:
            thread.join()

        self.inbox.shutdown()
        self.inbox.server_close()

    def write_rows(self, node: Machine) -> None:
        with socket.create_connection((node.address, DATABASE_PORT), timeout=3) as connection:
            database = clients.Database(connection)
            run = node.name + database.query("select pg_postmaster_start_time()")[0]
            database.query("create table if not exists rows (n bigint primary key)")
            first = self.record.rows[0].number if self.record.rows else None
            began = time.time()
            stored = frozenset(map(int, database.query("select n from rows")))
            reading = Reading(run, began, stored, logged_rows(database) if self.has_two_volumes else None)
            self.record.readings.append(reading)
            is_new = first is not None and first not in reading.stored
            while not self.stopped.wait(0.2):
                number, began = next(self.numbers), time.time()
                database.query(f"insert into rows values ({number})")
                if self.has_two_volumes:
                    log_row(database, number)
                self.record.rows.append(Write(number, node.name, began, time.time(), run, is_new))

    def stored_rows(self) -> set[int]:
        node = next(it for it in self.machines.all if it.name == self.record.rows[-1].machine)
        with socket.create_connection((node.address, DATABASE_PORT), timeout=20) as connection:
            return set(map(int, clients.Database(connection).query("select n from rows")))

    def visit(self) -> None:
        """Like a browser that has the addresses of all nodes."""
        nodes = [node for node in self.machines.nodes() if node.is_on]
        for node in rotated(nodes, len(self.record.visits)):
            if version := clients.page(node.address, 443, HOST):
                self.record.visits.append((time.time(), version))
                return

    def read_blog(self, node: Machine) -> None:
        for name, port in BLOG_PORTS.items():
            if marks := clients.page(node.address, port):
                data, process = marks.split()
                seen = BlogProcess(name, node.name, data, time.time(), time.time())
                self.record.blog.setdefault(process, seen).last_seen = time.time()

    def is_subscribed(self) -> bool:
        """Whether the long-lived connection of the blog's front leads to the process that serves the posts now."""
        nodes = [node for node in self.machines.nodes() if node.is_on]
        serving = {clients.page(node.address, BLOG_PORTS["posts"]) for node in nodes}
        subscribed = {clients.page(node.address, BLOG_PORTS["front"], path=SUBSCRIPTION_PATH) for node in nodes}
        return any(serving & subscribed)

    def write_post(self, node: Machine) -> None:
        number, began = next(self.numbers), time.time()
        if marks := clients.page(node.address, BLOG_PORTS["posts"], path=f"/cgi-bin/posts?{number}"):
            self.record.posts.append(Write(number, node.name, began, time.time(), run=marks))

    def stored_posts(self) -> set[int]:
        node = next(it for it in self.machines.all if it.name == self.record.posts[-1].machine)
        listed = clients.page(node.address, BLOG_PORTS["posts"], path="/cgi-bin/posts")
        if listed is None:
            raise ConnectionError("the blog does not list its posts")
        return {int(number) for number in re.findall(r" (\d+)\.", f" {listed}")}

    def write_object(self) -> None:
        for server in rotated([it for it in self.machines.servers() if it.is_on], len(self.record.objects)):
            number, began = next(self.numbers), time.time()
            if clients.api_status(server.address, self.token, MAPS, {"metadata": {"name": str(number)}}) == 201:
                self.record.objects.append(Write(number, server.name, began, time.time()))
                return

    def stored_objects(self) -> set[int]:
        with clients.api(self.machines.servers()[0].address, self.token, MAPS) as response:
            if response.status != 200:
                raise ConnectionError(f"the list has status {response.status}")
            return {number_of(item) for item in json.load(response)["items"]}

    def watch(self) -> None:
        """One watch, from the present state until it ends."""
        servers = [server for server in self.machines.servers() if server.is_on]
        if not servers:
            return
        server = rotated(servers, next(self.numbers))[0]
        began = time.time()
        newest = -1
        with clients.api(server.address, self.token, f"{MAPS}?watch=1&allowWatchBookmarks=true") as response:
            while (
                response.status == 200 and not self.stopped.is_set() and (line := response.readline()).endswith(b"\n")
            ):
                event = json.loads(line)
                if event["type"] == "ADDED":
                    newest = max(newest, number_of(event["object"]))
                    self.record.watched = max(self.record.watched, newest)
                # A bookmark says that the watch has missed nothing.
                missed = (it.ended for it in self.record.objects if it.number > newest and it.ended > began)
                if event["type"] == "BOOKMARK" and (since := min(missed, default=math.inf)) < time.time() - 30:
                    self.record.stale_watches.append((server.name, since))
                    return

    def try_revoked(self) -> None:
        for revoked, server in itertools.product(list(self.record.revoked), self.machines.servers()):
            status = clients.api_status(server.address, revoked.token, "/api/v1/namespaces/shop/services")
            if status == 401:
                revoked.refused_by.add(server.name)
            # A server that is cut off learns nothing, and refuses all users after 30 s.
            elif status == 200 and (server.name in revoked.refused_by or time.time() > revoked.at + 35):
                self.record.readmitted.append((revoked, server.name, time.time()))


def log_row(database: clients.Database, number: int) -> None:
    """Appends a row's number to the file on the second volume. A dot marks a complete number."""
    database.query(f"copy (select ' {number}.') to program 'cat >> {LOG_FILE} && sync {LOG_FILE} /log'")


def logged_rows(database: clients.Database) -> frozenset[int]:
    # A missing file counts as empty, and a power cut may leave bytes that are not text.
    content = database.query(f"select encode(pg_read_binary_file('{LOG_FILE}', 0, 100000000, true), 'escape')")[0]
    return frozenset(map(int, re.findall(r" (\d+)\.", content)))


def number_of(item: dict[str, dict[str, str]]) -> int:
    name = item["metadata"]["name"]
    return int(name) if name.isdigit() else -1


def rotated(machines: list[Machine], turns: int) -> list[Machine]:
    first = turns % max(len(machines), 1)
    return machines[first:] + machines[:first]


def subject_of(labels: dict[str, str]) -> str:
    common = ("alertname", "cluster", "namespace", "severity")
    subject = " ".join(f"{kind}/{name}" for kind, name in labels.items() if kind not in common)
    return f"{subject} in {labels['namespace']}" if "namespace" in labels else subject


def inbox_of(record: Record) -> type[http.server.BaseHTTPRequestHandler]:
    """Takes the CronJob's requests and the cluster's alerts."""

    class Inbox(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            record.cron_runs.append(time.time())
            self.accept()

        def do_POST(self) -> None:
            alerts = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["alerts"]
            for alert in alerts:
                labels = alert["labels"]
                is_firing = alert["status"] == "firing"
                # The host's disk may raise this as a warning at any time. A disk that a story fills is critical.
                if is_firing and (labels["alertname"], labels["severity"]) == (HOST_DISK_ALERT, "warning"):
                    continue
                record.alerts.append(Notice(time.time(), labels["alertname"], subject_of(labels), is_firing))
            self.accept()

        def accept(self) -> None:
            self.send_response(200)
            self.send_header("Content-Length", "0")
            self.end_headers()

        def log_message(self, format: str, *args: object) -> None:
            pass

    return Inbox
