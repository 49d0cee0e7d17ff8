"""The part that runs Kubernetes' storage tests, with the hostpath and mock CSI drivers and the volumes of nodes."""

import os
import re

from qualification.part import Context, NotRun, Result, passed_of, table
from qualification.suites import Verdicts, e2e_command, e2e_suite, ginkgo_verdicts, prepared

N_NODES = 2
N_PROCESSES = 4

# The tests that are not selected, and how the result names them.
LEFT_OUT = [
    (r"\[Conformance\]", "the conformance tests, which have their own part"),
    (
        r"\[(Disruptive|Slow|Flaky|Alpha)\]|[Ss]tress|\[Feature:snapshotmetadata\]",
        "disruptive, slow, flaky, stress and alpha tests",
    ),
    (
        r"\[Driver: (aws|azure|cinder|gce|pd\.csi|vsphere)|gce-localssd|\[Feature:(Windows|SELinux)\]",
        "tests that need a cloud, Windows or SELinux",
    ),
    (r"\[Driver: (nfs3?|iscsi)\]|PersistentVolumes NFS", "tests that need the kernel's NFS or iSCSI client"),
    (
        "should not mount / map unused volumes",
        "the test of unused volumes, which searches `/var/lib/kubelet`; local nodes keep that directory elsewhere",
    ),
]
# OpenShift's copy of the suite repeats the tests of the hostpath driver under this name.
DUPLICATES = r"\[Driver: csi-hostpath-groupsnapshot\]"

# A test belongs to the first group that matches. Tests skip themselves if they miss something, so each group has a
# number that must run.
GROUPS = [
    ("hostpath CSI driver", r"\[Driver: csi-hostpath\]", 68),
    ("mock CSI driver", "CSI Mock|MutableCSINodeAllocatableCount", 62),
    ("local PersistentVolumes", r"\[Driver: local\]|PersistentVolumes-(local|expansion)", 102),
    ("`hostPath`, `emptyDir`, PVC protection and others", "", 55),
]

# Tests of what Copepod does otherwise on purpose. `README.md` explains each; any other failure fails the part.
DIFFERENCES = ["should transition pod to failed state when attachment limit exceeded"]


def shares_mounts_with_init() -> bool:
    try:
        return os.path.samefile("/proc/1/ns/mnt", "/proc/self/ns/mnt")
    except PermissionError:
        return False


def judged(verdicts: Verdicts) -> Result:
    def group_of(test: str) -> str:
        return next(group for group, pattern, _ in GROUPS if re.search(pattern, test))

    failed = sorted(test for test, passed in verdicts if not passed)
    remarks = [f"Failed: `{test}`" for test in failed]
    is_complete = True
    rows = []
    for group, _, n_expected in GROUPS:
        outcomes = [passed for test, passed in verdicts if group_of(test) == group]
        rows.append((group, f"{sum(outcomes)} of {len(outcomes)}"))
        if len(outcomes) < n_expected:
            is_complete = False
            remarks.append(f"Only {len(outcomes)} of {n_expected} tests ran: {group}")
    remarks += [f"Not run: {why}" for _, why in LEFT_OUT]
    are_known = all(any(difference in test for difference in DIFFERENCES) for test in failed)
    paragraphs = [
        passed_of(len(verdicts) - len(failed), len(verdicts)),
        table(["Tests", "Passed"], rows),
        "\n".join(f"- {remark}" for remark in remarks),
    ]
    return Result(is_complete and are_known, "\n\n".join(paragraphs))


def storage(context: Context) -> Result:
    kubernetes = e2e_suite(context)
    drivers = context.suite("storage", "images", "snapshots.yaml")
    # The tests prepare a node's disks and directories in the mount namespace of process 1.
    if not shares_mounts_with_init():
        raise NotRun(
            "it needs the mounts of process 1; run it in `unshare --pid --fork --mount-proc sh -c '...; exit'`"
        )
    report = context.work / "report.json"
    options = [f"--procs={N_PROCESSES}", f"--json-report={report.name}", r"--focus=\[sig-storage\]"]
    options += [f"--skip={tests}" for tests, _ in LEFT_OUT]
    options.append(f"--skip={DUPLICATES}")
    with prepared(context, drivers, "qsto", f"--nodes={N_NODES}") as lab:
        lab.run("apply", "-f", drivers / "snapshots.yaml")
        command = e2e_command(kubernetes, options, lab.directory / "kubeconfig", N_NODES)
        context.run(command, {**lab.environment, "CSI_PROW_ENABLE_GROUP_SNAPSHOT": "true"}, context.work)
    return judged(ginkgo_verdicts(report))
