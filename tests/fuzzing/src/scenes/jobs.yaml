# Jobs that succeed and fail, a CronJob, and a pod of a Compose project that waits for a Job.
apiVersion: batch/v1
kind: Job
metadata: {name: web}
spec:
  completionMode: Indexed
  completions: 3
  parallelism: 2
  backoffLimitPerIndex: 1
  maxFailedIndexes: 2
  activeDeadlineSeconds: 600
  successPolicy: {rules: [{succeededIndexes: 0-1, succeededCount: 1}]}
  podFailurePolicy: {rules: [{action: FailIndex, onExitCodes: {operator: In, values: [2]}}]}
  template: {spec: {restartPolicy: Never, containers: [{name: c, image: failing}]}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: db, labels: &db {compose.copepod.io/project: shop, compose.copepod.io/service: db}}
spec:
  completions: 2
  ttlSecondsAfterFinished: 500
  template: {metadata: {labels: *db}, spec: {restartPolicy: OnFailure, containers: [{name: c, image: "db:1"}]}}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: web}
spec:
  schedule: "*/1 * * * *"
  timeZone: Europe/Berlin
  startingDeadlineSeconds: 100
  concurrencyPolicy: Replace
  jobTemplate:
    metadata: {labels: {app: web}}
    spec: {template: {spec: {restartPolicy: Never, containers: [{name: c, image: "web:1"}]}}}
---
apiVersion: v1
kind: Pod
metadata:
  name: front
  labels: {compose.copepod.io/project: shop, compose.copepod.io/service: front}
  annotations: {compose.copepod.io/depends-on: db=service_completed_successfully}
spec: {schedulingGates: [{name: compose.copepod.io/depends-on}], containers: [{name: c, image: "web:1"}]}
