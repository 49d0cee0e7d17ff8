"""A sample of Kubernetes' node tests, against the emulated machine, which has cgroup v2.

The tests run outside the emulator, where they need a fraction of the CPU time.
"""

import os
import re
import tempfile
from pathlib import Path

from qualification.lab import ROOT, Failure
from qualification.part import Context, Result
from qualification.suites import Verdicts, counted, e2e_command, e2e_suite, ginkgo_verdicts

MACHINE = ROOT / "tests/emulated-machine"
# Most tests give their containers 20 millicores, so they mostly wait.
PROCESSES = 6
IMAGES = ("agnhost", "busybox", "nonewprivs", "pause")

# How the name of a test begins, as a pattern, and how it ends. Each pair selects one test.
SAMPLE = {
    "Pod InPlace Resize Container guaranteed qos": [
        "] no restart resizing cpu & mem in the same direction",
        "] no restart resizing cpu & mem in opposite directions",
        "] no restart + resize initContainers resizing cpu & mem in the same direction",
        "] cpu restart resizing cpu",
        "] mem restart resizing mem",
        "] cpu & mem restart resizing cpu & mem in opposite directions",
        "] cpu & mem restart + resize initContainers resizing cpu & mem in the same direction",
    ],
    "Pod InPlace Resize Container burstable pods": [
        "] no restart resizing cpu requests",
        "] no restart resizing cpu limits",
        "] no restart resizing mem limits",
        "] no restart resizing requests & limits in opposite directions",
        "] cpu & mem restart resizing all resources in the same direction",
        "6 containers - various operations performed (including adding limits and requests)",
    ],
    "Pod InPlace Resize": [
        "decrease cpu & mem on c2, c3 - net decrease",
        "resize pod via the replace endpoint",
        "decrease memory limit below usage",
        "should support resizing a non-sidecar init container",
    ],
    "PLR Pod InPlace Resize": [
        "policy no restart resizing pod-level cpu & mem in the same direction",
        "policy no restart + resize initContainers resizing cpu",
        "policy cpu & mem restart + resize initContainers resizing pod-level cpu & mem in opposite directions",
        "policy no restart resizing pod-level all resources in the same direction",
        "pod-level resize with limits add",
        "pod-level resize with no container requests and limits",
        "decrease pod-level memory limit below usage",
    ],
    "Pod Level Resources": [
        "Guaranteed QoS pod with only container resources",
        "Guaranteed QoS pod, 1 container with resources",
        "Burstable QoS pod, pod resources limits, container resources requests",
        "Burstable QoS pod, pod resources requests, container resources limits",
        "BestEffort QoS no pod resources, no container resources",
    ],
    "Pods Extended Pods Set QOS Class": ["with matching resource requests and limits for memory and cpu"],
    "Downward API": [
        "should provide container's limits.cpu/memory and requests.cpu/memory as env vars",
        "should provide default limits.cpu/memory from node allocatable",
        "should provide default limits.cpu/memory from pod level resources",
    ],
    "Probing container": [
        'should be restarted with a exec "cat /tmp/health" liveness probe',
        "should be restarted with a /healthz http liveness probe",
        "should be restarted with an exec liveness probe with timeout",
    ],
    "Container Lifecycle Hook": [
        "should execute poststart exec hook properly",
        "should execute prestop exec hook properly",
    ],
    "Ephemeral Containers": ["will start an ephemeral container in an existing pod"],
    "PrivilegedPod": ["should enable privileged commands"],
    "Security Context": [
        "should run the container as privileged when true",
        "should run the container as unprivileged when false",
        "should run the container with readonly rootfs when readOnlyRootFilesystem=true",
        "should run the container with uid 65534",
        "should not allow privilege escalation when false",
        "should support seccomp runtime/default",
        "must create the user namespace if set to false",
        "must not create the user namespace if set to true",
        "should mount all volumes with proper permissions with hostUsers=false",
        "should set FSGroup to user inside the container with hostUsers=false",
    ],
}
# These may fail: the machine has Linux 6.1, and nodes refuse pods with a user namespace before 6.3.
NEED_NEWER_KERNEL = r"must create the user namespace|with hostUsers=false"

# Runs beside the machine. Arguments: the machine's script, a directory for files, and the command of the tests.
BESIDE_THE_MACHINE = """
machine=$1
work=$2
shift 2
trap 'cp "$MACHINE/console" "$work/"' EXIT
"$machine" inside 'mkdir -p /var/lib/copepod && mv /root/images /var/lib/copepod/'
"$machine" install
"$machine" inside "sed 's,server: .*,server: https://127.0.0.1:6443,' /var/lib/copepod/server/admin.kubeconfig" \
    > "$work/kubeconfig"
"$@"
"""


def patterns() -> list[str]:
    """For Go and Python. Labels in brackets may follow the end of a name."""
    labels = r"( \[[^]]*\])*"
    return [rf"\[sig-node\] {group} .*{re.escape(end)}{labels}$" for group, ends in SAMPLE.items() for end in ends]


def build_images(context: Context, suite: Path, store: Path) -> None:
    """An image store with only what the sample needs, as the emulator takes long to copy it."""
    environment = {**os.environ, "COPEPOD_IMAGES_DIR": str(store)}

    def run(*command: str | Path) -> str:
        succeeded, output = context.run(command, environment)
        if not succeeded:
            raise Failure(f"{' '.join(map(str, command))} failed")
        return output

    run(suite / "images", context.copepod)
    for line in run(context.copepod, "image", "list").splitlines():
        reference = line.split()[0]
        if reference.rpartition("/")[2].partition(":")[0] not in IMAGES:
            run(context.copepod, "image", "remove", reference)


def run_on_machine(context: Context, selection: list[str]) -> Verdicts:
    suite = e2e_suite(context)
    options = [f"--procs={PROCESSES}", f"--output-dir={context.work}", "--json-report=report.json"]
    options += [f"--focus={pattern}" for pattern in selection]
    tests = e2e_command(suite, options, context.work / "kubeconfig", n_nodes=1)
    with tempfile.TemporaryDirectory(dir=context.work) as files:
        build_images(context, suite, Path(files, "images"))
        beside = ["sh", "-ec", BESIDE_THE_MACHINE, "sh", str(MACHINE), str(context.work), *tests]
        context.run([MACHINE, "run", context.copepod, files, *beside], directory=context.work)
    return ginkgo_verdicts(context.work / "report.json")


def judged(verdicts: Verdicts) -> Result:
    # A test skips itself if it takes the node for one with cgroup v1.
    missing = [pattern for pattern in patterns() if not any(re.search(pattern, name) for name, _ in verdicts)]
    is_good = all(passed or re.search(NEED_NEWER_KERNEL, name) for name, passed in verdicts)
    text = counted(verdicts, len(verdicts)).text + "".join(f"\n- Not run: `{pattern}`" for pattern in missing)
    return Result(is_good and not missing, text)


def cgroup_v2(context: Context) -> Result:
    return judged(run_on_machine(context, patterns()))
