# A CRD with rules and two versions, one with a conversion webhook, their objects, and admission webhooks.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.org}
spec:
  group: example.org
  scope: Namespaced
  names: {plural: widgets, kind: Widget, shortNames: [wd]}
  versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}, scale: {specReplicasPath: .spec.replicas, statusReplicasPath: .status.replicas, labelSelectorPath: .status.selector}}
      selectableFields: [{jsonPath: .spec.color}]
      additionalPrinterColumns:
        - {name: Since, type: date, jsonPath: .spec.since}
        - {name: Port, type: integer, jsonPath: '.spec.parts[?(@.name=="web")].size'}
      schema:
        openAPIV3Schema:
          type: object
          properties:
            status: {type: object, x-kubernetes-preserve-unknown-fields: true}
            spec:
              type: object
              required: [color]
              x-kubernetes-validations:
                - {rule: "self.replicas >= oldSelf.replicas - 5", fieldPath: .replicas, messageExpression: "'%d'.format([self.replicas])"}
                - {rule: "!has(self.since) || self.since + self.every > timestamp(0)"}
              properties:
                replicas: {type: integer, default: 1, minimum: 0, multipleOf: 1}
                ratio: {type: number, maximum: 1, multipleOf: 0.25, nullable: true}
                color: {type: string, maxLength: 20, pattern: "^[a-z]*$", enum: [red, green]}
                since: {type: string, format: date-time}
                every: {type: string, format: duration, default: 1h}
                labels: {type: object, maxProperties: 9, additionalProperties: {type: string}}
                template: {type: object, x-kubernetes-embedded-resource: true, x-kubernetes-preserve-unknown-fields: true}
                ports:
                  type: array
                  maxItems: 64
                  x-kubernetes-list-type: set
                  items: {x-kubernetes-int-or-string: true, maxLength: 15}
                  x-kubernetes-validations: [{rule: "self.sort() == self"}]
                parts:
                  type: array
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [name]
                  items: {type: object, required: [name], properties: {name: {type: string}, size: {type: integer}}, anyOf: [{required: [size]}]}
    - {name: v2, served: true, storage: false, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}
---
apiVersion: example.org/v1
kind: Widget
metadata: {name: web, finalizers: [example.org/keep]}
spec:
  color: red
  ratio: 0.5
  since: "2027-01-15T08:00:00Z"
  labels: {app: web}
  template: {apiVersion: v1, kind: Pod, metadata: {name: web}}
  ports: [80, 443]
  parts: [{name: web, size: 1}]
status: {replicas: 1, selector: app=web}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: gadgets.example.org}
spec:
  group: example.org
  scope: Cluster
  names: {plural: gadgets, kind: Gadget}
  conversion: {strategy: Webhook, webhook: {conversionReviewVersions: [v1], clientConfig: {url: "https://hook.example.org/"}}}
  versions:
    - {name: v1, served: true, storage: true, schema: &open {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}
    - {name: v2, served: true, storage: false, schema: *open}
---
{apiVersion: example.org/v1, kind: Gadget, metadata: {name: web}, spec: {size: 1}}
---
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1.data.example.org}
spec: {group: data.example.org, version: v1, groupPriorityMinimum: 1, versionPriority: 1, service: {namespace: default, name: web}}
---
{apiVersion: v1, kind: Pod, metadata: {name: web}, spec: {containers: [{name: c, image: "web:1", ports: [{containerPort: 80}]}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {type: NodePort, ports: [{port: 443}]}}
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: {name: web}
webhooks:
  - name: a.example.org
    clientConfig: {service: {namespace: default, name: web, path: /a}}
    rules: [{apiGroups: ["*"], apiVersions: ["*"], operations: ["*"], resources: ["*/*"]}]
    admissionReviewVersions: [v1]
    sideEffects: None
    failurePolicy: Ignore
    reinvocationPolicy: IfNeeded
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: web}
webhooks:
  - name: b.example.org
    clientConfig: {url: "https://hook.example.org/"}
    rules: [{apiGroups: [example.org], apiVersions: [v2], operations: ["*"], resources: ["*"]}]
    matchConditions: [{name: app, expression: "request.name != 'db'"}]
    admissionReviewVersions: [v1]
    sideEffects: None
    failurePolicy: Ignore
