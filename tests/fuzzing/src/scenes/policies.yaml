# Permissions, quotas and admission policies, and pods that they apply to.
{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {name: web, labels: {app: web}}, rules: [{verbs: [get], nonResourceURLs: [/a/*]}]}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {name: front}, aggregationRule: {clusterRoleSelectors: [{matchLabels: {app: web}}]}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: front}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: front}
subjects: [{kind: User, name: tenant}]
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: {name: web}, rules: [{verbs: ["*"], apiGroups: [""], resources: [pods, "*/scale"]}]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: web}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: web}
subjects: [{kind: User, name: tenant}, {kind: ServiceAccount, name: default}]
---
apiVersion: v1
kind: LimitRange
metadata: {name: web}
spec: {limits: [{type: Container, default: {cpu: 500m, memory: 1Gi}, max: {cpu: "2"}, maxLimitRequestRatio: {cpu: "10"}}]}
---
{apiVersion: v1, kind: ResourceQuota, metadata: {name: web}, spec: {hard: {pods: "5", requests.cpu: "4", services.nodeports: "1", count/secrets: "9"}}}
---
apiVersion: certificates.k8s.io/v1
kind: CertificateSigningRequest
metadata: {name: tenant}
spec:
  signerName: kubernetes.io/kube-apiserver-client
  usages: [client auth]
  expirationSeconds: 600
  request: LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlJQkNEQ0Jyd0lCQURBZ01RMHdDd1lEVlFRS0RBUjBaV0Z0TVE4d0RRWURWUVFEREFaMFpXNWhiblF3V1RBVApCZ2NxaGtqT1BRSUJCZ2dxaGtqT1BRTUJCd05DQUFRRWJydmZ4Y29EYWlqZFNScENWcWJ4eUhveFRlTDFsZnEwCm4vOU1za0w5dmUremNKQzJ0aGlvWTFFbVhtZEF0YVdCcUIzOVdRQSt2QWhYYWtUemdBR1JvQzB3S3dZSktvWkkKaHZjTkFRa09NUjR3SERBYUJnTlZIUkVFRXpBUmdnbGhMbVY0WVcxd2JHV0hCQW9BQUFFd0NnWUlLb1pJemowRQpBd0lEU0FBd1JRSWdkVXZ3bytJRVFmd2g3dHJoUHRnRG51S1c4RS8wRnRaOFVJT3NjNExqdkVRQ0lRQ1B6S0pSCk9UUjY5TUVmWHBybzVlaG5lUHdqaXRNMnNzMUR1N1ZRQUp0eWlnPT0KLS0tLS1FTkQgQ0VSVElGSUNBVEUgUkVRVUVTVC0tLS0tCg==
---
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: PriorityLevelConfiguration
metadata: {name: web}
spec: {type: Limited, limited: {nominalConcurrencyShares: 5, limitResponse: {type: Queue, queuing: {queues: 8, handSize: 2}}}}
---
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: FlowSchema
metadata: {name: web}
spec:
  priorityLevelConfiguration: {name: web}
  rules: [{subjects: [{kind: User, user: {name: tenant}}], nonResourceRules: [{verbs: ["*"], nonResourceURLs: ["*"]}]}]
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: web}, data: {most: "3"}}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: web}
spec:
  paramKind: {apiVersion: v1, kind: ConfigMap}
  matchConstraints: {resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [pods]}]}
  matchConditions: [{name: app, expression: "!authorizer.path('/a').check('post').errored()"}]
  variables: [{name: images, expression: "object.spec.containers.map(c, c.image)"}]
  validations: [{expression: "size(variables.images) <= int(params.data.most)", messageExpression: "variables.images.join(',')"}]
  auditAnnotations: [{key: app, valueExpression: "string(size(variables.images))"}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: web}
spec: {policyName: web, validationActions: [Deny], paramRef: {name: web, namespace: default, parameterNotFoundAction: Deny}}
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicy
metadata: {name: web}
spec:
  reinvocationPolicy: IfNeeded
  matchConstraints: {resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}]}
  mutations:
    - {patchType: ApplyConfiguration, applyConfiguration: {expression: "Object{metadata: Object.metadata{labels: {'app': 'web'}}}"}}
    - {patchType: JSONPatch, jsonPatch: {expression: "[JSONPatch{op: 'add', path: '/spec/hostname', value: 'web'}]"}}
---
{apiVersion: admissionregistration.k8s.io/v1, kind: MutatingAdmissionPolicyBinding, metadata: {name: web}, spec: {policyName: web}}
---
{apiVersion: v1, kind: Namespace, metadata: {name: default, labels: {pod-security.kubernetes.io/warn: restricted}}}
---
{apiVersion: v1, kind: PodTemplate, metadata: {name: web}, template: {spec: {containers: [{name: c, image: "web:1"}]}}}
---
{apiVersion: v1, kind: Pod, metadata: {name: web}, spec: {containers: [{name: c, image: "web:1"}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: db}, spec: {containers: [{name: c, image: "db:1", resources: {requests: {cpu: 100m}}}]}}
---
{apiVersion: v1, kind: Event, metadata: {name: web}, involvedObject: {kind: Pod, namespace: default, name: web}, reason: Started, count: 2}
