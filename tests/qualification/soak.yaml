# What the soak runs beside manifests/hello.yaml and manifests/stateful.yaml.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: every-minute
spec:
  schedule: "* * * * *"
  jobTemplate:
    spec:
      template:
        spec:
          restartPolicy: Never
          containers:
            - name: job
              image: copepod.local/busybox:1
              command: [/busybox, date]
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: crashing
spec:
  selector:
    matchLabels: {app: crashing}
  template:
    metadata:
      labels: {app: crashing}
    spec:
      containers:
        - name: crashing
          image: copepod.local/busybox:1
          command: [/busybox, "false"]
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: changing
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 1Gi}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: writing
spec:
  selector:
    matchLabels: {app: writing}
  template:
    metadata:
      labels: {app: writing}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: writing
          image: copepod.local/busybox:1
          command:
            - /busybox
            - sh
            - -c
            - while /busybox sleep 10; do /busybox dd if=/dev/urandom of=/data/file bs=64k count=16; done
          volumeMounts: [{name: data, mountPath: /data}]
      volumes:
        - name: data
          persistentVolumeClaim: {claimName: changing}
