apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
- level: None
  verbs: [get, head]
  nonResourceURLs: [/healthz*, /livez*, /readyz*, /version*, /metrics*, /api*, /openapi*, /openid*, /.well-known/*, /console*]
- level: Metadata
  resources:
  - resources: [secrets, serviceaccounts/token, pods/exec, pods/attach, pods/portforward, nodes/proxy]
- level: Metadata
  nonResourceURLs: [/copepod/v1/apply, /copepod/v1/undo, /copepod/v1/backup, /copepod/v1/audit]
- level: None
  userGroups: [system:nodes, system:servers, system:serviceaccounts]
- level: Metadata
