// Why pods do not work, and what to do about it: the reasons of `copepod why`, read from an object and its events.

const PULLS = ["ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull", "InvalidImageName"];

const condition = (object, type) => object.status?.conditions?.find((own) => own.type === type);

// The problems of a pod: {container, what, hint, log}, where `log` is the one that helps: "current" or "previous".
export function problemsOf(pod, events = []) {
  const { status = {}, metadata } = pod;
  if (status.phase === "Succeeded" || metadata.deletionTimestamp) return [];
  const scheduled = condition(pod, "PodScheduled");
  if (scheduled?.status === "False") return [{ what: scheduled.message ?? scheduled.reason ?? "not scheduled yet", hint: "" }];
  const statuses = [...(status.initContainerStatuses ?? []), ...(status.containerStatuses ?? [])];
  const found = statuses.filter((own) => !own.ready).map((own) => problem(pod, own, events)).filter(Boolean);
  if (!found.length && status.phase === "Failed") return [{ what: status.message ?? status.reason ?? "the pod has failed", hint: "" }];
  return found;
}

function problem(pod, status, events) {
  const { waiting, terminated, running } = status.state ?? {};
  const before = status.lastState?.terminated;
  const { reason = "", message = "" } = waiting ?? {};
  const container = status.name;
  const node = pod.spec.nodeName;
  if (PULLS.includes(reason)) {
    // The message starts with the back-off; its cause follows.
    const cause = message.split("ErrImagePull: ").slice(1).join("ErrImagePull: ") || message;
    const hints = {
      InvalidImageName: "use an image name of the form registry/name:tag",
      ErrImageNeverPull: `import the image on ${node}, or set imagePullPolicy to IfNotPresent`,
    };
    const hint = hints[reason] ?? `check the image name and that ${node} can reach the registry; a private registry requires imagePullSecrets`;
    return { container, what: `failed to pull the image ${status.image}: ${cause}`, hint };
  }
  if (reason === "CreateContainerConfigError") return { container, what: message, hint: "create the missing object or key, or mark the reference as optional" };
  if (reason === "CrashLoopBackOff") return ended(pod, status, before, "current", events);
  if (terminated?.exitCode) return ended(pod, status, terminated, "current", events);
  if (running) {
    // It was restarted a moment ago, and will probably fail again.
    if (before?.exitCode) return ended(pod, status, before, "previous", events);
    const what = probe(container, events, ["Readiness", "Startup"]) ?? "no probe has succeeded yet";
    return { container, what: `running but not ready: ${what}`, log: "current", hint: "the pod receives no traffic until it is ready; check the probe in the pod spec" };
  }
  return message ? { container, what: message, hint: "the pod continues automatically once this is fixed" } : null;
}

function ended(pod, status, end, log, events) {
  const container = status.name;
  const { reason, exitCode: code = 0, message } = end ?? {};
  if (reason === "StartError" || reason === "ContainerCannotRun") {
    return { container, what: `failed to start: ${message}`, hint: "check that command and args name an executable in the image" };
  }
  const n = status.restartCount ?? 0;
  const times = n === 0 ? "" : n === 1 ? "; restarted once" : `; restarted ${n} times`;
  const told = (what, hint) => ({ container, what: what + times, hint, log });
  if (reason === "OOMKilled") {
    const limit = pod.spec.containers.find((own) => own.name === container)?.resources?.limits?.memory ?? "the node's memory";
    return told(`killed for exceeding its memory limit (${limit})`, "raise resources.limits.memory, or reduce the application's memory use");
  }
  const failed = [0, 137, 143].includes(code) && probe(container, events, ["Liveness", "Startup"]);
  if (failed) return told(`killed after a failed probe: ${failed}`, "allow more time (failureThreshold or a startupProbe), or fix the endpoint that the probe checks");
  if (!code) return told("exited with code 0", "a server process must stay in the foreground; use a Job for a task that finishes");
  return told(`exited with code ${code}`, "see the container's log for details");
}

// The latest message of a failed probe of these kinds.
function probe(container, events, kinds) {
  const own = events.filter(({ reason, involvedObject }) => reason === "Unhealthy" && involvedObject.fieldPath?.endsWith(`{${container}}`));
  return own.findLast(({ message = "" }) => kinds.some((kind) => message.startsWith(kind)))?.message;
}

// Why a workload as a whole does not get on, besides its pods.
export function workloadProblem(object) {
  const failure = condition(object, "ReplicaFailure");
  if (failure?.status === "True") return failure.message;
  const progress = condition(object, "Progressing");
  if (progress?.status === "False") return progress.message;
  return null;
}

const PRESSURES = { MemoryPressure: "is low on memory", DiskPressure: "is low on disk space", PIDPressure: "is low on process IDs", AssignmentsNotApplied: "does not apply updates", NetworkUnavailable: "has no network" };

export function nodeProblem(node) {
  const ready = condition(node, "Ready");
  if (ready?.status !== "True") return ready?.message || "is not reporting its status";
  const pressed = Object.keys(PRESSURES).find((type) => condition(node, type)?.status === "True");
  return pressed ? PRESSURES[pressed] : null;
}
