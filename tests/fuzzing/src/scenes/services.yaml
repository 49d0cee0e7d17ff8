# Services of each type, their addresses, and Ingresses.
apiVersion: copepod.io/v1
kind: AddressPool
metadata: {name: front}
spec: {addresses: [192.0.2.240-192.0.2.250, 198.51.100.0/30], autoAssign: true, nodeSelector: {matchLabels: {}}}
---
{apiVersion: networking.k8s.io/v1, kind: ServiceCIDR, metadata: {name: more}, spec: {cidrs: [10.112.0.0/24]}}
---
apiVersion: networking.k8s.io/v1
kind: IPAddress
metadata: {name: 10.112.0.9}
spec: {parentRef: {group: "", resource: services, namespace: default, name: db}}
---
apiVersion: v1
kind: ReplicationController
metadata: {name: web}
spec:
  template:
    metadata: {labels: {app: web}}
    spec: {containers: [{name: c, image: "web:1", ports: [{name: http, containerPort: 8080}]}]}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  type: LoadBalancer
  selector: {app: web}
  externalTrafficPolicy: Local
  trafficDistribution: PreferClose
  sessionAffinity: ClientIP
  ports: [{name: http, port: 80, targetPort: http}]
---
{apiVersion: v1, kind: Service, metadata: {name: db}, spec: {clusterIP: None, ports: [{port: 5432}]}}
---
{apiVersion: v1, kind: Endpoints, metadata: {name: db}, subsets: [{addresses: [{ip: 192.0.2.9}], ports: [{port: 5432}]}]}
---
{apiVersion: v1, kind: Service, metadata: {name: data}, spec: {type: ExternalName, externalName: data.example.org}}
---
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: {name: copepod, annotations: {ingressclass.kubernetes.io/is-default-class: "true"}}
spec: {controller: copepod.io/gateway}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: copepod-gateway, namespace: kube-system}, data: {proxy-body-size: 1m}}
---
{apiVersion: v1, kind: Secret, metadata: {name: web}, stringData: {auth: "a:$apr1$b$c"}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: web
  annotations:
    nginx.ingress.kubernetes.io/use-regex: "true"
    nginx.ingress.kubernetes.io/rewrite-target: /$1
    nginx.ingress.kubernetes.io/auth-type: basic
    nginx.ingress.kubernetes.io/auth-secret: web
    nginx.ingress.kubernetes.io/limit-rps: "10"
    nginx.ingress.kubernetes.io/enable-cors: "true"
    nginx.ingress.kubernetes.io/affinity: cookie
spec:
  tls: [{hosts: [a.example.org], secretName: front}]
  defaultBackend: {service: {name: data, port: {number: 80}}}
  rules:
    - host: a.example.org
      http: {paths: [{path: /(.*), pathType: ImplementationSpecific, backend: {service: {name: web, port: {name: http}}}}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: front
  annotations: {nginx.ingress.kubernetes.io/canary: "true", nginx.ingress.kubernetes.io/canary-weight: "10"}
spec:
  rules:
    - host: a.example.org
      http: {paths: [{path: /(.*), pathType: ImplementationSpecific, backend: {service: {name: db, port: {number: 5432}}}}]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web}
spec:
  podSelector: {matchLabels: {app: web}}
  ingress: [{from: [{ipBlock: {cidr: 10.0.0.0/8, except: [10.1.0.0/16]}}], ports: [{port: 80, endPort: 90}]}]
