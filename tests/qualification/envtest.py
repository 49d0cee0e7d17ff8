"""Runs the envtest suites of other projects against Copepod's API and against kube-apiserver, and compares."""

import os
import re
from pathlib import Path

from qualification.lab import Failure
from qualification.part import Context, NotRun, Result, passed_of, table
from qualification.suites import ginkgo_verdicts

# Some of controller-runtime's tests try to download an older kube-apiserver. The one under test needs a default route.
LOOPBACK = "ip link set lo up; ip address add 192.0.2.1/32 dev lo; ip route add default dev lo"
ISOLATED = ["unshare", "--net", "sh", "-ec", f'{LOOPBACK}; exec "$@"', "sh"]


def verdicts(context: Context, suite: Path, name: str, programs: Path) -> dict[str, bool]:
    """Whether each test passed: those of Ginkgo, and plain Go tests. A name that repeats counts with its worst result."""
    report = context.work / f"{suite.stem}-{name}.json"
    environment = {
        **os.environ,
        "TEST_ASSET_ETCD": str(programs / "etcd"),
        "TEST_ASSET_KUBE_APISERVER": str(programs / "kube-apiserver"),
        "KUBEBUILDER_CONTROLPLANE_START_TIMEOUT": "5m",
        "USE_EXISTING_CLUSTER": "false",
    }
    command: list[str | Path] = [*ISOLATED, suite, "-test.v", "-test.timeout=2h", f"-ginkgo.json-report={report}"]
    _, output = context.run(command, environment, suite.with_suffix("").resolve())
    found = ginkgo_verdicts(report) if report.exists() else []
    found += [
        (test, state == "PASS") for state, test in re.findall(r"^\s*--- (PASS|FAIL): (\S+)", output, re.MULTILINE)
    ]
    results: dict[str, bool] = {}
    for test, passed in found:
        results[test] = results.get(test, True) and passed
    return results


def linked(context: Context, fixture: Path) -> Path:
    """A folder with the fixture under the names of both programs, which envtest's own suite checks."""
    folder = context.work / "fixture"
    folder.mkdir()
    for name in ("etcd", "kube-apiserver"):
        (folder / name).symlink_to(fixture)
    return folder


def compare(context: Context, suites: list[Path], peers: Path, fixture: Path) -> Result:
    rows, failed = [], []
    for suite in suites:
        theirs = verdicts(context, suite, "kubernetes", peers)
        expected = [test for test, passed in theirs.items() if passed]
        if not expected:
            raise Failure(f"no test of {suite.name} passes on kube-apiserver")
        ours = verdicts(context, suite, "copepod", fixture)
        missed = [test for test in expected if not ours.get(test)]
        rows.append((suite.stem, len(theirs), len(expected), len(expected) - len(missed)))
        failed += [f"\n- Failed: `{suite.stem}: {test}`" for test in missed]
    n_expected = sum(row[2] for row in rows)
    text = passed_of(n_expected - len(failed), n_expected) + "\n\n"
    text += table(["Suite", "Tests", "Pass on kube-apiserver", "Of these, pass on Copepod"], rows)
    return Result(not failed, text + ("\n" + "".join(failed) if failed else ""))


def envtest(context: Context) -> Result:
    peers = context.suite("control-plane", "etcd", "kube-apiserver")
    folder = context.suite("envtest")
    suites = sorted(folder.glob("*.test"))
    if not suites:
        raise NotRun(f"{folder} has no NAME.test")
    context.suite("envtest", *(suite.stem for suite in suites))
    fixture = linked(context, context.built("copepod-envtest", "copepod-envtest"))
    return compare(context, suites, peers, fixture)
