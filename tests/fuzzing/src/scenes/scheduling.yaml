# Pods with every constraint, one that preempts, one that never fits, and a node that fails.
{apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, metadata: {name: high}, value: 1000}
---
apiVersion: node.k8s.io/v1
kind: RuntimeClass
metadata: {name: local}
handler: local
overhead: {podFixed: {cpu: 10m}}
scheduling: {tolerations: [{key: slow, operator: Exists}]}
---
apiVersion: copepod.io/v1
kind: PushedImage
metadata: {name: web}
spec: {image: "example.org/web:1", manifest: "sha256:f328c59aeb87ecbdf0c815532ebd5b036b89ca357ba09f9762cefe38560f06aa", size: 2048}
status: {copies: 1, nodes: [{name: n1, manifest: "sha256:f328c59aeb87ecbdf0c815532ebd5b036b89ca357ba09f9762cefe38560f06aa"}]}
---
{apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {name: web}, spec: {holderIdentity: n1, leaseDurationSeconds: 15}}
---
apiVersion: apps/v1
kind: ReplicaSet
metadata: {name: web}
spec:
  replicas: 3
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      runtimeClassName: local
      containers:
        - {name: c, image: "example.org/web:1", ports: [{containerPort: 80, hostPort: 80}], resources: {requests: {cpu: "1", memory: 1Gi}}}
      tolerations: [{key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 15}]
      topologySpreadConstraints:
        - {maxSkew: 1, minDomains: 2, topologyKey: topology.kubernetes.io/zone, whenUnsatisfiable: DoNotSchedule, labelSelector: &web {matchLabels: {app: web}}}
        - {maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: ScheduleAnyway, labelSelector: *web}
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution: [{weight: 10, preference: {matchExpressions: [{key: cores, operator: Gt, values: ["1"]}]}}]
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution: [{weight: 100, podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: *web}}]
---
{apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: web}, spec: {selector: {matchLabels: {app: web}}, minAvailable: 1}}
---
{apiVersion: resource.k8s.io/v1, kind: DeviceClass, metadata: {name: gpu}, spec: {selectors: [{cel: {expression: "true"}}]}}
---
apiVersion: resource.k8s.io/v1
kind: ResourceSlice
metadata: {name: n2}
spec: {driver: gpu.example.org, nodeName: n2, pool: {name: n2, generation: 1, resourceSliceCount: 1}, devices: [{name: gpu}]}
---
{apiVersion: resource.k8s.io/v1, kind: ResourceClaim, metadata: {name: gpu}, spec: {devices: {requests: [{name: gpu, exactly: {deviceClassName: gpu}}]}}}
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaimTemplate
metadata: {name: gpu}
spec: {spec: {devices: {requests: [{name: gpu, exactly: {deviceClassName: gpu}}]}}}
---
apiVersion: v1
kind: Pod
metadata: {name: front}
spec: {resourceClaims: [{name: gpu, resourceClaimName: gpu}], containers: [{name: c, image: "web:1"}]}
---
{apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, metadata: {name: high}, description: preempts}
---
apiVersion: v1
kind: Pod
metadata: {name: db, labels: {app: db}}
spec:
  priorityClassName: high
  resources: {requests: {cpu: 3500m}}
  initContainers: [{name: app, image: "db:1", restartPolicy: Always, resources: {requests: {cpu: "1"}}}]
  containers: [{name: c, image: "db:1", livenessProbe: {httpGet: {port: 80}}}]
  affinity:
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: web}}}]
---
{apiVersion: v1, kind: Node, metadata: {name: n2}, status: {conditions: [{type: Ready, status: Unknown, lastTransitionTime: "2027-01-15T08:01:00Z"}]}}
