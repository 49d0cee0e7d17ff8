# What every scene starts with.
{apiVersion: v1, kind: Namespace, metadata: {name: default}}
---
{apiVersion: v1, kind: Namespace, metadata: {name: kube-system}}
---
apiVersion: v1
kind: Node
metadata:
  name: n1
  labels: {kubernetes.io/hostname: n1, topology.kubernetes.io/zone: a}
  annotations: {copepod.io/keeps-images: "true"}
spec: {podCIDR: 10.244.0.0/24}
status:
  addresses: [{type: InternalIP, address: 192.0.2.1}]
  capacity: {cpu: "4", memory: 8Gi, pods: "110", ephemeral-storage: 100Gi}
  allocatable: {cpu: "4", memory: 8Gi, pods: "110", ephemeral-storage: 100Gi}
  conditions: [{type: Ready, status: "True", lastTransitionTime: "2027-01-15T08:00:00Z"}]
  images: [{names: ["web:1"], sizeBytes: 100000000}]
---
apiVersion: v1
kind: Node
metadata: {name: n2, labels: {kubernetes.io/hostname: n2, topology.kubernetes.io/zone: b}}
spec: {podCIDR: 10.244.1.0/24, taints: [{key: slow, effect: PreferNoSchedule}]}
status:
  addresses: [{type: InternalIP, address: 192.0.2.2}]
  allocatable: {cpu: "2", memory: 4Gi, pods: "110", example.org/gpu: "1"}
  conditions: [{type: Ready, status: "True", lastTransitionTime: "2027-01-15T08:00:00Z"}]
