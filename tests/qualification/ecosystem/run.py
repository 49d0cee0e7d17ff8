"""Installs all programs in one cluster. Each does its job before the leader is switched off, and while it is off."""

import json
import os
import re
import secrets
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from qualification.ecosystem import batch, charts, clients, controllers, gatekeeper, keda, monitoring, names, patroni
from qualification.ecosystem.program import BUSYBOX, STEADY_NODE, Program, Site, expect, pod, resource
from qualification.lab import Failure, Lab, cluster, wait_for
from qualification.part import Context, NotRun, Result, table

PROGRAMS = [
    patroni.PROGRAM,
    *clients.PROGRAMS,
    *controllers.PROGRAMS,
    *charts.PROGRAMS,
    *monitoring.PROGRAMS,
    *batch.PROGRAMS,
    *names.PROGRAMS,
    keda.PROGRAM,
    gatekeeper.PROGRAM,
]
# Most of a trial is waiting.
PROGRAMS_AT_ONCE = 6
# Nodes abort the connections to a machine that has been silent for 15 s, and probe it every 2 s.
ABORT_SECONDS = 20


@dataclass
class Trial:
    program: Program
    site: Site
    version: str
    failed_step: str = ""
    measured: list[str] = field(default_factory=list)

    def attempt(self, step: str, action: Callable[[Site], object]) -> None:
        """One program's failure ends only its own trial."""
        if self.failed_step:
            return
        try:
            action(self.site)
            print(f"{self.program.name}: {step}: done", flush=True)
        except (Failure, LookupError, ValueError, subprocess.SubprocessError) as error:
            self.failed_step = step
            print(f"{self.program.name}: {step}: {error}", flush=True)

    def create_namespace(self) -> None:
        self.attempt("namespace", lambda site: site.apply(resource("v1", "Namespace", site.name)))

    def begin(self) -> None:
        self.attempt("installation", self.program.install)
        self.attempt("first job", self.work)

    def work(self, site: Site) -> None:
        self.program.work(site, f"w{secrets.token_hex(4)}")

    def repeat_job(self) -> None:
        self.attempt("job without the former leader", self.work)

    def remove(self) -> None:
        if uninstall := self.program.uninstall:
            self.attempt("uninstallation", lambda site: expect("", partial(uninstall, site)))
        self.attempt("removal", Site.delete_namespace)

    def disturb(self) -> None:
        if disturb := self.program.disturb:
            self.attempt("lost nodes", lambda site: self.measured.extend(filter(None, [disturb(site)])))


def version(context: Context, program: Program) -> str:
    """Raises `NotRun` if the program is not there, or not chosen."""
    chosen = os.environ.get("COPEPOD_ECOSYSTEM")
    if chosen and program.name not in chosen.split(","):
        raise NotRun("COPEPOD_ECOSYSTEM does not name it")
    if program is patroni.PROGRAM:
        return patroni.version()
    return (context.suite(f"ecosystem/{program.name}", "VERSION", *program.files) / "VERSION").read_text().strip()


def talk_to(site: Site, server: str) -> None:
    kubeconfig = (site.lab.directory / "kubeconfig").read_text()
    address = site.lab.addresses()[server]
    (site.work / "kubeconfig").write_text(re.sub(r"https://[\d.]+:", f"https://{address}:", kubeconfig))


def servers(lab: Lab, role: str) -> list[str]:
    rows = [line.split() for line in lab.run("server", "list").splitlines()[1:]]
    return [row[0] for row in rows if row[2] == role]


def start_visitor(site: Site) -> None:
    applets = ("sh", "cat", "httpd", "mkdir", "sleep", "timeout", "wget")
    root = site.work / "busybox"
    (root / "bin").mkdir(parents=True)
    for applet in applets:
        (root / "bin" / applet).symlink_to("busybox")
    site.lab.run(
        "image", "build", BUSYBOX, f"--directory={root}", "--file=/bin/busybox=/bin/busybox", "--env=PATH=/bin"
    )
    site.apply(pod("visitor", BUSYBOX, ["sleep", "inf"], nodeName=STEADY_NODE))


def for_each(trials: list[Trial], step: Callable[[Trial], None]) -> None:
    with ThreadPoolExecutor(PROGRAMS_AT_ONCE) as pool:
        list(pool.map(step, trials))


def ready_api_addresses(home: Site) -> list[str]:
    endpoints = home.get("endpointslice", "kubernetes")["endpoints"]
    return [address for it in endpoints if it["conditions"]["ready"] for address in it["addresses"]]


def switch_leader_off(home: Site) -> str:
    """Returns its name when the other servers accept writes, and it has left the Service `kubernetes`."""
    leader = servers(home.lab, "leader")[0]
    talk_to(home, servers(home.lab, "voter")[0])
    home.lab.run("lab", "stop", leader)
    aborted = time.monotonic() + ABORT_SECONDS
    written = json.dumps(resource("v1", "ConfigMap", "written"))
    expect("configmap/written", lambda: home.copepod("apply", "--filename=-", text=written))
    # Until then some new connections from pods fail, and not every client library tries again.
    address = home.lab.addresses()[leader]
    wait_for(f"{leader} to leave the Service kubernetes", lambda: address not in ready_api_addresses(home))
    # Gatekeeper denies any write that it is reviewing when its connection to the API is aborted.
    time.sleep(max(0, aborted - time.monotonic()))
    return leader


def run_trials(home: Site, trials: list[Trial]) -> None:
    talk_to(home, "s1")
    start_visitor(home)
    # Before any webhook for namespaces is registered and does not serve yet.
    for_each(trials, Trial.create_namespace)
    for_each(trials, Trial.begin)
    leader = switch_leader_off(home)
    for_each(trials, Trial.repeat_job)
    home.lab.run("lab", "heal", leader)
    # The remaining trials switch nodes off, so the other programs leave first.
    for_each([it for it in trials if not it.program.disturb], Trial.remove)
    for trial in [it for it in trials if it.program.disturb]:
        trial.disturb()
        trial.remove()


def ecosystem(context: Context) -> Result:
    versions = {}
    for program in PROGRAMS:
        try:
            versions[program.name] = version(context, program)
        except NotRun as why:
            print(f"{program.name}: not run: {why}", flush=True)
    if not versions:
        raise NotRun("none of its programs is there")
    suite = (context.suites or Path()) / "ecosystem"
    with cluster(context.copepod, "qeco", "--servers=3", "--nodes=4") as lab:
        site = partial(Site, lab, suite=suite, work=context.work)
        trials = [Trial(it, site(it.name), versions[it.name]) for it in PROGRAMS if it.name in versions]
        run_trials(site("default"), trials)
    rows = [(it.version, it.program.job, f"failed: {it.failed_step}" if it.failed_step else "works") for it in trials]
    rows += [(it.name, it.job, "not run") for it in PROGRAMS if it.name not in versions]
    text = "\n\n".join([table(["Program", "Job", "Result"], rows), *(line for it in trials for line in it.measured)])
    return Result(all(result == "works" for _, _, result in rows), text)
