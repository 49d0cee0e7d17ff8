apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
- level: None
  verbs: [get, head]
  nonResourceURLs: [/healthz*, /livez*, /readyz*, /version*, /metrics*, /api*, /openapi*, /openid*, /.well-known/*, /console*]
- level: Metadata
  resources:
  - resources: [secrets, serviceaccounts/token, pods/exec, pods/attach, pods/portforward, pods/log, nodes/log, "*/proxy"]
- level: Metadata
  nonResourceURLs: [/copepod/v1/apply, /copepod/v1/undo, /copepod/v1/backup, /copepod/v1/volume, /copepod/v1/volume-backups/*, /copepod/v1/audit]
- level: None
  userGroups: [system:nodes, system:servers]
- level: None
  userGroups: [system:serviceaccounts]
  verbs: [get, head, list, watch]
- level: None
  userGroups: [system:serviceaccounts]
  resources:
  - {group: "*", resources: ["*/status"]}
  - {resources: [events]}
  - {group: events.k8s.io}
  - {group: coordination.k8s.io}
  - {group: authentication.k8s.io}
  - {group: authorization.k8s.io}
- level: Metadata
