# PostgreSQL that loses no acknowledged write when a node dies: three members under Patroni, each with a local volume.
# It needs three nodes, the image of the Dockerfile beside this file, and a Secret `postgres` with the keys `superuser`,
# `replication` and `patroni`. docs/reference/storage.md has the steps.
#
# Patroni keeps its state in ConfigMaps. Its other choice, Endpoints, needs a permission that the admin of a namespace lacks.
apiVersion: v1
kind: ConfigMap
metadata:
  name: postgres-patroni
data:
  patroni.yaml: |
    scope: postgres
    kubernetes:
      labels: {app: patroni}
      scope_label: cluster-name
      # The only value that Patroni 3.0 knows. Version 4 would write `primary`.
      leader_label_value: master
    restapi:
      listen: 0.0.0.0:8008
    postgresql:
      listen: 0.0.0.0:5432
      data_dir: /data/postgres
      pgpass: /tmp/pgpass
      use_unix_socket: true
      parameters:
        unix_socket_directories: /tmp
      pg_hba:
        - local all all peer
        - host all all all scram-sha-256
        - host replication replicator all scram-sha-256
    # Read only when the database is created. Later, use `patronictl edit-config`.
    bootstrap:
      initdb: [data-checksums, {encoding: UTF8}, {locale: C.UTF-8}]
      dcs:
        # A commit waits for a second member, however long that takes, and only that member may be promoted.
        synchronous_mode: true
        synchronous_mode_strict: true
        # While the API is down, a primary that reaches all members goes on.
        failsafe_mode: true
        # A dead primary's lock expires after ttl seconds. Keep loop_wait + 2 * retry_timeout <= ttl.
        ttl: 20
        loop_wait: 4
        retry_timeout: 8
        postgresql:
          use_pg_rewind: true
          parameters:
            # pg_rewind and a returning member need old WAL, but a member that stays away must not fill the volumes.
            wal_keep_size: 512MB
            max_slot_wal_keep_size: 4GB
            # Commits wait this long for a replica that has died, before the other one takes its place.
            wal_sender_timeout: 15s
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: postgres
spec:
  serviceName: postgres-members
  replicas: 3
  # After an outage of all nodes, no member may wait for another to be ready: any of them can hold the last commit.
  podManagementPolicy: Parallel
  # Gives Patroni time to choose a synchronous replica before a rollout stops the next member.
  minReadySeconds: 15
  selector:
    matchLabels: {app: patroni, cluster-name: postgres}
  template:
    metadata:
      labels: {app: patroni, cluster-name: postgres}
    spec:
      serviceAccountName: postgres
      # Never 0: a pod would then count as gone while it still runs on a node that is cut off.
      terminationGracePeriodSeconds: 120
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: patroni, cluster-name: postgres}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector:
                  matchLabels: {app: patroni, cluster-name: postgres}
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        # Otherwise each start makes the data group-writable, which PostgreSQL refuses.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: postgres
          image: patroni:15
          command: [patroni, /etc/patroni/patroni.yaml]
          ports:
            - {name: postgres, containerPort: 5432}
            - {name: patroni, containerPort: 8008}
          env:
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: PATRONI_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: PATRONI_KUBERNETES_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - {name: PATRONI_POSTGRESQL_CONNECT_ADDRESS, value: "$(POD_IP):5432"}
            - {name: PATRONI_RESTAPI_CONNECT_ADDRESS, value: "$(POD_IP):8008"}
            - {name: PATRONI_SUPERUSER_USERNAME, value: postgres}
            - name: PATRONI_SUPERUSER_PASSWORD
              valueFrom: {secretKeyRef: {name: postgres, key: superuser}}
            - {name: PATRONI_REPLICATION_USERNAME, value: replicator}
            - name: PATRONI_REPLICATION_PASSWORD
              valueFrom: {secretKeyRef: {name: postgres, key: replication}}
            - {name: PATRONI_RESTAPI_USERNAME, value: patroni}
            - name: PATRONI_RESTAPI_PASSWORD
              valueFrom: {secretKeyRef: {name: postgres, key: patroni}}
            # For `patronictl` and `psql` in the container.
            - {name: PATRONICTL_CONFIG_FILE, value: /etc/patroni/patroni.yaml}
            - {name: PGHOST, value: /tmp}
          # There is no liveness probe: Patroni restarts PostgreSQL itself, and a long recovery must not be cut short.
          readinessProbe:
            httpGet: {path: /readiness, port: patroni}
            periodSeconds: 3
            timeoutSeconds: 5
          resources:
            requests: {cpu: 250m, memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: config, mountPath: /etc/patroni}
            - {name: tmp, mountPath: /tmp}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - {name: config, configMap: {name: postgres-patroni}}
        # The socket and the password file are small, and an emptyDir on disk would block a drain.
        - {name: tmp, emptyDir: {medium: Memory}}
        - {name: shm, emptyDir: {medium: Memory}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        storageClassName: local
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
---
# The primary. Patroni moves the label `role`.
apiVersion: v1
kind: Service
metadata:
  name: postgres
spec:
  selector: {app: patroni, cluster-name: postgres, role: master}
  ports: [{name: postgres, port: 5432}]
---
apiVersion: v1
kind: Service
metadata:
  name: postgres-members
spec:
  clusterIP: None
  selector: {app: patroni, cluster-name: postgres}
  ports: [{name: postgres, port: 5432}]
---
# Writes need two members.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: postgres
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: patroni, cluster-name: postgres}
---
# Connections have no TLS, so only this namespace may connect, and only members reach Patroni.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: postgres
spec:
  podSelector:
    matchLabels: {app: patroni, cluster-name: postgres}
  ingress:
    - from: [{podSelector: {}}]
      ports: [{port: 5432}]
    - from: [{podSelector: {matchLabels: {app: patroni, cluster-name: postgres}}}]
      ports: [{port: 8008}]
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: postgres
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: postgres
rules:
  - {apiGroups: [""], resources: [configmaps], verbs: [list, watch, create]}
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [postgres-config, postgres-leader, postgres-sync, postgres-failover]
    verbs: [get, patch]
  - {apiGroups: [""], resources: [pods], verbs: [list, watch]}
  # Add a name for each further replica.
  - {apiGroups: [""], resources: [pods], resourceNames: [postgres-0, postgres-1, postgres-2], verbs: [patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: postgres
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: postgres}
subjects: [{kind: ServiceAccount, name: postgres}]
